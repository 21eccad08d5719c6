-- The earlier node can settle an invoice after a client has switched to this one. The client's settle index is then far
-- above the invoice's, so the import gives the invoice a new one, among those of the node's own payments. This only adds.

CREATE TABLE holdfast.import_followed (
    singleton    boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    settle_index bigint NOT NULL
);
COMMENT ON TABLE holdfast.import_followed IS 'Has a row once a client has subscribed after an import: the lowest settle index after which one has resumed.';

CREATE TABLE holdfast.imported_late (
    settle_index    bigint PRIMARY KEY,
    settle_sequence bigint NOT NULL UNIQUE
);
COMMENT ON TABLE holdfast.imported_late IS 'The earlier node''s settle indexes that clients see as a settle sequence of this node.';

CREATE FUNCTION holdfast.seen_at_earlier_node(p_index bigint) RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN EXISTS (SELECT FROM holdfast.imported_versions WHERE settle_index = p_index AND settle_index > 0)
        AND NOT EXISTS (SELECT FROM holdfast.payments WHERE settle_sequence = p_index) THEN p_index ELSE 0 END
$$;
COMMENT ON FUNCTION holdfast.seen_at_earlier_node IS 'Returns a client''s settle index if only the earlier node can have given it, and otherwise 0.';

CREATE FUNCTION holdfast.number_late_imports() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    seen bigint := (SELECT holdfast.seen_at_earlier_node(settle_index) FROM holdfast.import_followed);
    earlier bigint[] := ARRAY(SELECT import FROM holdfast.imports WHERE finished_at IS NOT NULL AND import <> NEW.import);
    highest bigint := (SELECT max(last_settle_index) FROM holdfast.imports WHERE import = ANY (earlier));
    late bigint[];
BEGIN
    -- A settlement is new if it follows all earlier imports, or if those have read its invoice just before it.
    late := ARRAY(
        SELECT DISTINCT v.settle_index FROM holdfast.imported_versions v
        WHERE v.import = NEW.import AND v.settle_index > 0 AND v.settle_index > seen
            AND (v.settle_index > highest OR 0 = (SELECT max(o.settle_index) FROM holdfast.imported_versions o
                WHERE o.payment_hash = v.payment_hash AND o.direction = v.direction AND o.import = ANY (earlier)))
        ORDER BY 1);
    IF cardinality(late) > 0 THEN
        PERFORM holdfast.lock_out_batches();
        WITH numbered AS (
            INSERT INTO holdfast.imported_late SELECT index, nextval('holdfast.settle_sequence') FROM unnest(late) AS index
            ON CONFLICT DO NOTHING RETURNING settle_sequence)
        INSERT INTO holdfast.events (topic, event, subject)
        SELECT 'import', 'settled', jsonb_build_object('first', min(settle_sequence), 'last', max(settle_sequence))
        FROM numbered HAVING count(*) > 0;
    END IF;
    RETURN NULL;
END
$$;
-- The trigger is deferred, so that batches do not wait for the rest of the import's last page.
CREATE CONSTRAINT TRIGGER number_late_imports AFTER UPDATE ON holdfast.imports INITIALLY DEFERRED
    FOR EACH ROW WHEN (OLD.finished_at IS NULL AND NEW.finished_at IS NOT NULL)
    EXECUTE FUNCTION holdfast.number_late_imports();

-- A client resumes after the last index that it has seen, also if another copy of the database has given that.
CREATE OR REPLACE FUNCTION holdfast.skip_events_of_copy() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    last_term bigint := (SELECT max(term) FROM holdfast.leadership_history);
    indexes regclass[] := ARRAY['holdfast.settle_sequence'::regclass,
        pg_get_serial_sequence('holdfast.payments', 'sequence')::regclass];
BEGIN
    UPDATE holdfast.events_pruned SET incarnation = holdfast.current_incarnation()
        WHERE incarnation IS DISTINCT FROM holdfast.current_incarnation();
    IF FOUND THEN
        PERFORM holdfast.skip_numbers(pg_get_serial_sequence('holdfast.events', 'sequence')::regclass);
        -- New invoices, announcements and imports change no channel, so the node cannot notice that a copy lacks the
        -- last ones. A margin covers them, and keeps the indexes small after an ordinary restart.
        PERFORM setval(counter, nextval(counter) + 100000 + (SELECT count(*) FROM holdfast.awaited_receipts))
        FROM unnest(indexes) AS counter WHERE last_term IS NOT NULL;
    END IF;
    -- The signers have seen a term that this copy lacks. The copy of that term may have skipped ahead.
    IF NEW.term - 1 > last_term THEN
        PERFORM holdfast.apply_effect('{"effect": "commits-lost"}');
    END IF;
    RETURN NEW;
END
$$;

-- A client that follows the index of payments has passed the failure, and would miss its retry. Lists go by both columns.
CREATE FUNCTION holdfast.number_retry() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.sequence := nextval(pg_get_serial_sequence('holdfast.payments', 'sequence'));
    NEW.created_at := now();
    RETURN NEW;
END
$$;
CREATE TRIGGER number_retry BEFORE UPDATE OF status ON holdfast.payments
    FOR EACH ROW WHEN (OLD.direction = 'outbound' AND OLD.status = 'failed' AND NEW.status <> 'failed')
    EXECUTE FUNCTION holdfast.number_retry();
COMMENT ON COLUMN holdfast_public.payments.sequence IS 'Order of creation, with gaps. A retry gets a new number. Good for paging.';
COMMENT ON COLUMN holdfast_public.payments.created_at IS 'When it was created, or last retried after a failure.';

ALTER TABLE holdfast.events
    DROP CONSTRAINT events_topic_check,
    ADD CONSTRAINT events_topic_check CHECK (
        topic IN ('payment', 'channel', 'forward', 'onchain', 'deposit', 'leader', 'order', 'withdrawal', 'import')) NOT VALID;

--@ long
ALTER TABLE holdfast.events VALIDATE CONSTRAINT events_topic_check;
