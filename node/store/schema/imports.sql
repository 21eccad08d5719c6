-- The history that was imported from an earlier node.
--
-- That node can settle an invoice after a client has switched to this one. The client's settle index is then far above the
-- invoice's, so the import gives the invoice a new one, among those of the node's own payments.

CREATE OR REPLACE VIEW holdfast.imported AS
SELECT v.* FROM holdfast.imported_versions v
WHERE v.import = ANY (ARRAY(SELECT import FROM holdfast.imports WHERE finished_at IS NOT NULL))
    AND NOT EXISTS (
        SELECT FROM holdfast.imported_versions n
        WHERE n.payment_hash = v.payment_hash AND n.direction = v.direction AND n.import > v.import
            AND n.import = ANY (ARRAY(SELECT import FROM holdfast.imports WHERE finished_at IS NOT NULL))
        OFFSET 0);
COMMENT ON VIEW holdfast.imported IS 'The newest version of each record, of the imports that have finished.';

-- The margin is for what the earlier node adds before the next import.
CREATE OR REPLACE FUNCTION holdfast.count_on_above(counter regclass, last_index bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF nextval(counter) < last_index + 5000000 THEN
        PERFORM setval(counter, last_index + 10000000);
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION holdfast.import_page(
    p_node_id text, p_sent_count bigint, p_last boolean, p_hashes bytea[], p_directions text[], p_statuses text[],
    p_indexes bigint[], p_settle_indexes bigint[], p_created_s bigint[], p_bodies bytea[], p_seals bytea[]
) RETURNS text LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
    total bigint := p_sent_count + cardinality(p_hashes);
    pass holdfast.imports;
BEGIN
    LOCK holdfast.imports IN SHARE ROW EXCLUSIVE MODE;
    IF EXISTS (SELECT FROM holdfast.imports WHERE finished_at IS NOT NULL AND node_id <> p_node_id) THEN
        RETURN 'other-node';
    END IF;
    SELECT * INTO pass FROM holdfast.imports WHERE node_id = p_node_id ORDER BY import DESC LIMIT 1;
    IF p_sent_count = 0 THEN
        IF pass.import IS NULL OR pass.finished_at IS NOT NULL THEN
            INSERT INTO holdfast.imports (node_id) VALUES (p_node_id) RETURNING * INTO pass;
        END IF;
    ELSIF pass.finished_at IS NOT NULL THEN
        RETURN CASE WHEN p_last AND pass.sent_count = total THEN 'stored' ELSE 'gap' END;
    ELSIF pass.import IS NULL OR pass.sent_count NOT IN (p_sent_count, total) THEN
        RETURN 'gap';
    END IF;

    SELECT pass.new_payments + count(DISTINCT r.hash) INTO pass.new_payments
    FROM unnest(p_hashes, p_directions) AS r (hash, direction)
    WHERE r.direction = 'outbound' AND NOT EXISTS (
        SELECT FROM holdfast.imported_versions v WHERE v.payment_hash = r.hash AND v.direction = r.direction
            AND v.import = ANY (ARRAY(SELECT import FROM holdfast.imports WHERE node_id = p_node_id))
        OFFSET 0);

    INSERT INTO holdfast.imported_versions AS v
    SELECT DISTINCT ON (r.hash, r.direction)
        r.hash, r.direction, pass.import, r.status, r.index, r.settle_index, r.created_s, r.body, r.seal
    FROM unnest(p_hashes, p_directions, p_statuses, p_indexes, p_settle_indexes, p_created_s, p_bodies, p_seals)
        AS r (hash, direction, status, index, settle_index, created_s, body, seal)
    WHERE NOT EXISTS (
        SELECT FROM holdfast.imported i WHERE i.payment_hash = r.hash AND i.direction = r.direction
            AND (i.seal = r.seal OR i.status = 'succeeded' AND r.status <> 'succeeded')
        OFFSET 0)
    ORDER BY r.hash, r.direction, r.status = 'succeeded' DESC, r.index DESC
    ON CONFLICT (payment_hash, direction, import) DO UPDATE
        SET (status, index, settle_index, created_s, body, seal) =
            (EXCLUDED.status, EXCLUDED.index, EXCLUDED.settle_index, EXCLUDED.created_s, EXCLUDED.body, EXCLUDED.seal)
        WHERE v.seal <> EXCLUDED.seal AND (v.status <> 'succeeded' OR EXCLUDED.status = 'succeeded');

    UPDATE holdfast.imports i SET sent_count = total, new_payments = pass.new_payments,
        finished_at = CASE WHEN p_last THEN now() END,
        (last_inbound, last_outbound, last_settle_index) = (
            SELECT GREATEST(i.last_inbound, max(r.index) FILTER (WHERE r.direction = 'inbound')),
                GREATEST(i.last_outbound, max(r.index) FILTER (WHERE r.direction = 'outbound')),
                GREATEST(i.last_settle_index, max(r.settle_index))
            FROM unnest(p_directions, p_indexes, p_settle_indexes) AS r (direction, index, settle_index))
        WHERE i.import = pass.import RETURNING * INTO pass;
    IF p_last THEN
        ANALYZE holdfast.imported_versions (direction, import, status, index, settle_index, created_s);
        PERFORM holdfast.count_on_above(pg_get_serial_sequence('holdfast.payments', 'sequence')::regclass,
            GREATEST(pass.last_inbound, pass.last_outbound));
        PERFORM holdfast.count_on_above('holdfast.settle_sequence', pass.last_settle_index);
    END IF;
    RETURN 'stored';
END
$$;
COMMENT ON FUNCTION holdfast.import_page IS 'Stores one page of an import, unless an earlier one is missing. The last page makes them all count.';

CREATE OR REPLACE FUNCTION holdfast.seen_at_earlier_node(p_index bigint) RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN EXISTS (SELECT FROM holdfast.imported_versions WHERE settle_index = p_index AND settle_index > 0)
        AND NOT EXISTS (SELECT FROM holdfast.payments WHERE settle_sequence = p_index) THEN p_index ELSE 0 END
$$;
COMMENT ON FUNCTION holdfast.seen_at_earlier_node IS 'Returns a client''s settle index if only the earlier node can have given it, and otherwise 0.';

CREATE OR REPLACE FUNCTION holdfast.number_late_imports() RETURNS trigger LANGUAGE plpgsql AS $$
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
DROP TRIGGER IF EXISTS number_late_imports ON holdfast.imports;
CREATE CONSTRAINT TRIGGER number_late_imports AFTER UPDATE ON holdfast.imports INITIALLY DEFERRED
    FOR EACH ROW WHEN (OLD.finished_at IS NULL AND NEW.finished_at IS NOT NULL)
    EXECUTE FUNCTION holdfast.number_late_imports();
