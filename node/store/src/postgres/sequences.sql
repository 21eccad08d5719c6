DO $$
DECLARE
    parts regclass := pg_get_serial_sequence('holdfast.payment_parts', 'sequence');
    offers regclass := pg_get_serial_sequence('holdfast.offers', 'sequence');
    -- An import leaves at least this much room for the earlier node: see count_on_above.
    margin bigint := 5000000;
    behind record;
BEGIN
    FOR behind IN
        SELECT counter, used FROM (VALUES
            (pg_get_serial_sequence('holdfast.payments', 'sequence')::regclass, GREATEST(
                (SELECT max(sequence) FROM holdfast.payments),
                (SELECT max(GREATEST(last_inbound, last_outbound)) + margin FROM holdfast.imports WHERE finished_at IS NOT NULL))),
            ('holdfast.settle_sequence'::regclass, GREATEST(
                (SELECT max(settle_sequence) FROM holdfast.payments),
                (SELECT max(settle_sequence) FROM holdfast.imported_late),
                (SELECT max(last_settle_index) + margin FROM holdfast.imports WHERE finished_at IS NOT NULL))),
            (pg_get_serial_sequence('holdfast.events', 'sequence')::regclass, GREATEST(
                (SELECT max(sequence) FROM holdfast.events),
                (SELECT max(through) FROM holdfast.events_pruned))),
            (pg_get_serial_sequence('holdfast.forwards', 'sequence')::regclass, (SELECT max(sequence) FROM holdfast.forwards)),
            (pg_get_serial_sequence('holdfast.deposits', 'sequence')::regclass, (SELECT max(sequence) FROM holdfast.deposits)),
            (pg_get_serial_sequence('holdfast.ledger', 'sequence')::regclass, (SELECT max(sequence) FROM holdfast.ledger)),
            (pg_get_serial_sequence('holdfast.imports', 'import')::regclass, (SELECT max(import) FROM holdfast.imports)),
            -- These two have no index, so finding their highest number could take minutes. Any row shows a reset.
            (parts, (SELECT sequence FROM holdfast.payment_parts LIMIT 1)),
            (offers, (SELECT sequence FROM holdfast.offers LIMIT 1))
        ) AS counters (counter, used)
        -- A login can insert rows without any right to their sequence.
        WHERE CASE WHEN has_sequence_privilege(counter, 'SELECT, USAGE')
            THEN used > COALESCE(pg_sequence_last_value(counter), 0) END
    LOOP
        -- Without the lock, another session could take a number between nextval and setval.
        PERFORM holdfast.lock_out_batches();
        -- If any sequence is behind, those without an index may be too.
        PERFORM holdfast.skip_numbers(parts), holdfast.skip_numbers(offers);
        PERFORM setval(behind.counter, GREATEST(nextval(behind.counter), behind.used));
    END LOOP;
END
$$
