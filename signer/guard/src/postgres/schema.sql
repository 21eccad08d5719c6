-- The guard: the record of everything that the signers of one Holdfast node have signed.
-- `holdfast-signer guard schema` prints this. Run it as the owner of the database. You can run it again at any time.

BEGIN;

CREATE SCHEMA IF NOT EXISTS guard;

-- A guard that was created without a limit keeps all 90 days until its owner sets one.
CREATE TABLE IF NOT EXISTS guard.retention AS
    SELECT CASE WHEN to_regclass('guard.journal') IS NULL THEN 4096 END AS journal_mib;
COMMENT ON TABLE guard.retention IS 'The oldest pages are deleted beyond this size, so that no replica can fill the disk.';

CREATE TABLE IF NOT EXISTS guard.journal (
    number bigint PRIMARY KEY,
    after bigint NOT NULL UNIQUE,
    page bytea NOT NULL,
    at timestamptz NOT NULL DEFAULT now(),
    CHECK (number > after AND after >= 0)
);
COMMENT ON TABLE guard.journal IS 'One page for each commit. Only one page can follow another, so there is one history.';
-- The size of all rows up to this one. ALTER TABLE would stop commits during a dump, even with IF NOT EXISTS.
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'guard.journal'::regclass AND attname = 'total_bytes') THEN
        ALTER TABLE guard.journal ADD total_bytes bigint NOT NULL DEFAULT 0;
    END IF;
END $$;

-- Has no index on `number`: Postgres can then reuse the space of old versions at once, and reading the whole table takes
-- only milliseconds.
CREATE TABLE IF NOT EXISTS guard.record (
    name bytea PRIMARY KEY,
    number bigint NOT NULL,
    body bytea NOT NULL
) WITH (fillfactor = 50);
COMMENT ON TABLE guard.record IS 'The newest version of each record, with the number of the commit that wrote it.';

-- Adds a commit if p_after is the newest one, and returns whether the commit is the newest now. Must be the only
-- statement of its transaction, because the caller counts on its commit.
CREATE OR REPLACE FUNCTION guard.append(
    p_after bigint,
    p_number bigint,
    p_page bytea,
    p_names bytea[],
    p_bodies bytea[]
) RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp
    SET enable_seqscan = off -- Sessions keep the plans that they made when the tables were small.
AS $$
DECLARE
    row_bytes bigint := length(p_page) + 100;
    total bigint;
    excess bigint;
BEGIN
    -- Each page contains the MAC at the end of the page before. In a database that was restored, another commit may
    -- have the number that the signer knows. After an accepted loss or a move, numbers are left out.
    IF p_after = (SELECT COALESCE(max(number), 0) FROM guard.journal) AND NOT EXISTS (
        SELECT FROM guard.journal WHERE number = p_after AND p_number = p_after + 1
            AND substring(page FROM length(page) - 31) <> substring(p_page FROM 10 FOR 32)
    ) THEN
        -- If another transaction is adding a page after the same one, this waits for its end. It may also be an earlier
        -- attempt of the same signer, whose connection was cut.
        INSERT INTO guard.journal (number, after, page, total_bytes)
            VALUES (p_number, p_after, p_page,
                row_bytes + COALESCE((SELECT total_bytes FROM guard.journal WHERE number = p_after), 0))
            ON CONFLICT DO NOTHING RETURNING total_bytes INTO total;
        IF FOUND THEN
            INSERT INTO guard.record (name, number, body)
                SELECT name, p_number, body FROM unnest(p_names, p_bodies) AS changed (name, body)
                ON CONFLICT (name) DO UPDATE SET number = EXCLUDED.number, body = EXCLUDED.body;
            -- Pages are kept for 90 days. The newest ones stay longer, because signers compare them with what they know.
            IF p_number % 128 = 0 THEN
                DELETE FROM guard.journal WHERE at < now() - interval '90 days' AND number IN (
                    SELECT number FROM guard.journal WHERE number < p_number - 10000 ORDER BY number LIMIT 256);
            END IF;
            -- Once in each MiB, because a replica chooses the size of the pages.
            IF total % 1048576 < row_bytes THEN
                excess := total - (SELECT max(journal_mib)::bigint * 1048576 FROM guard.retention);
            END IF;
            IF excess > 0 THEN
                DELETE FROM guard.journal WHERE number < (
                    SELECT number FROM guard.journal
                    WHERE total_bytes > excess OR number >= LEAST(p_after, (SELECT min(number) + 100000 FROM guard.journal))
                    ORDER BY number LIMIT 1);
            END IF;
            RETURN true;
        END IF;
    END IF;
    -- Either another signer was faster, or this repeats the newest commit. A repeat writes the row again, so that its own
    -- commit waits for the synchronous standby: the first one may have been cut off before the standby had it.
    UPDATE guard.journal SET at = at
        WHERE number = p_number AND page = p_page AND number = (SELECT max(number) FROM guard.journal);
    RETURN FOUND;
END
$$;
COMMENT ON FUNCTION guard.append IS 'Adds one commit. The only way for signers to write the journal and the records.';

CREATE TABLE IF NOT EXISTS guard.archive (
    section bytea,
    mac bytea,
    batch bytea NOT NULL,
    PRIMARY KEY (section, mac)
);
COMMENT ON TABLE guard.archive IS 'Records that the signers need only for a penalty or a receipt. Never delete any.';

-- A repeat writes the row again, so that it waits for the synchronous standby too.
CREATE OR REPLACE FUNCTION guard.add_to_archive(p_section bytea, p_batches bytea[]) RETURNS void
    LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    INSERT INTO guard.archive (section, mac, batch)
        SELECT DISTINCT p_section, substring(batch FROM length(batch) - 31), batch FROM unnest(p_batches) AS batch
        ON CONFLICT (section, mac) DO UPDATE SET batch = EXCLUDED.batch
$$;

-- Deletes some rows of a section, and returns whether there were any.
CREATE OR REPLACE FUNCTION guard.delete_from_archive(p_section bytea) RETURNS boolean
    LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    WITH deleted AS (
        DELETE FROM guard.archive WHERE section = p_section
            AND mac = ANY (ARRAY(SELECT mac FROM guard.archive WHERE section = p_section LIMIT 1000))
            RETURNING 1)
    SELECT count(*) > 0 FROM deleted
$$;

REVOKE ALL ON FUNCTION guard.append, guard.add_to_archive, guard.delete_from_archive FROM PUBLIC;
GRANT USAGE ON SCHEMA guard TO "holdfast_signer";
GRANT SELECT ON guard.journal, guard.record, guard.archive TO "holdfast_signer";
GRANT EXECUTE ON FUNCTION guard.append, guard.add_to_archive, guard.delete_from_archive TO "holdfast_signer";

COMMIT;
