-- Gives the same random batches to the schema `former` and to today's. They share each transaction, so their times are equal too.

CREATE FUNCTION pick(VARIADIC choices anyarray) RETURNS anyelement LANGUAGE sql
AS 'SELECT choices[1 + floor(random() * cardinality(choices))]';

CREATE FUNCTION id_of(number integer) RETURNS bytea LANGUAGE sql RETURN sha256(int4send(number));

-- The effects are about `spread` payments from `first` on. An offer has the negative number of its batch's first payment.
CREATE FUNCTION random_effects(first integer, spread integer) RETURNS SETOF jsonb LANGUAGE plpgsql AS $$
DECLARE
    number integer := first + floor(random() * spread);
    direction text := pick('inbound'::text, 'outbound');
    key text := pick(''::text, 'scope:a:invoice:', 'scope:a:spend:', 'scope:b:spend:') || number || pick(''::text, '-again');
    choice float8 := random();
BEGIN
    IF choice < 0.55 THEN
        RETURN NEXT jsonb_build_object(
            'effect', 'payment', 'payment_id', id_of(number), 'payment_hash', pick(id_of(number), NULL), 'direction', direction,
            'kind', pick('bolt11'::text, 'bolt11', 'bolt11', 'keysend', 'offer'),
            'status', pick('pending'::text, 'pending', 'accepted', 'failed', 'failed', 'succeeded'),
            'amount_msat', pick(1000, 2000, NULL), 'fee_msat', pick(0, 1, NULL), 'preimage', pick(id_of(0), NULL),
            'failure', pick('no-route'::text, 'refused', NULL), 'invoice', pick('lnbc1a'::text, 'LNBC1A', 'lnbc1b', NULL, NULL),
            'offer', pick('lno1'::text, NULL, NULL), 'offer_id', pick(id_of(-first), NULL), 'payer_note', pick('note'::text, NULL),
            'label', pick('a'::text, 'b', NULL, NULL), 'metadata', pick(id_of(1), NULL), 'cancel_height', pick(100, NULL),
            'sealed_preimage', pick(id_of(2), NULL, NULL), 'obstacle', pick('a'::text, 'b', NULL),
            'heights', pick('[1, 2]'::jsonb, '[3, 4]', NULL, NULL), 'custom_records', pick('{"7": "00"}'::jsonb, NULL, NULL));
    ELSIF choice < 0.7 THEN
        RETURN NEXT jsonb_build_object(
            'effect', 'payment-key', 'key', key, 'request', id_of((random() < 0.05)::integer), 'payment_id', id_of(number));
    ELSIF choice < 0.9 THEN
        RETURN NEXT jsonb_build_object(
            'effect', 'payment-part', 'part_id', id_of(4 * number + pick(0, 1, 2, 3)), 'payment_id', id_of(number),
            'direction', direction, 'outcome', pick('succeeded'::text, 'succeeded', 'failed'),
            'channel', pick('1x1x1'::text, '2x2x2', NULL), 'hops', pick('[]'::jsonb, '[{"fee_msat": 1}]'),
            'amount_msat', pick(0, 1000, 1500), 'fee_msat', pick(0, 1), 'held_ms', pick(5, NULL),
            'failure', pick('a'::text, NULL), 'failed_channel', pick('3x3x3'::text, NULL));
    ELSIF spread > 100 THEN
        -- Nothing else ends the rounds of this batch, so they can reach their limit.
        RETURN;
    ELSIF choice < 0.94 THEN
        RETURN NEXT jsonb_build_object('effect', 'key-released', 'key', key);
    ELSIF choice < 0.97 THEN
        RETURN NEXT jsonb_build_object(
            'effect', 'forward', 'event_id', id_of(number), 'incoming_channel', id_of(1), 'outgoing_channel', id_of(2),
            'amount_msat', 1000, 'fee_msat', 1);
    ELSE
        RETURN NEXT jsonb_build_object('effect', 'offer-created', 'offer_id', id_of(-first), 'offer', 'lno' || first, 'description', '');
        RETURN NEXT jsonb_build_object(
            'effect', 'payment-key', 'key', 'scope:a:offer:' || first, 'request', id_of(0), 'payment_id', id_of(-first));
        RETURN NEXT jsonb_build_object(
            'effect', 'payment', 'payment_id', id_of(number), 'direction', 'inbound', 'kind', 'offer', 'status', 'pending',
            'offer_id', id_of(-first));
    END IF;
END
$$;

-- Returns the verdict, or "refused".
CREATE FUNCTION commit_to(schema text, batch integer, effects jsonb, announced bytea[]) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    demands_receipts boolean := batch % 50 < 35;
    -- A batch that has begun before the migration calls apply_effect for each effect.
    spans_migration boolean := batch % 10 = 3;
    verdict text;
BEGIN
    EXECUTE format(CASE WHEN demands_receipts THEN 'INSERT INTO %I.receipt_demand VALUES (true) ON CONFLICT DO NOTHING'
        ELSE 'SELECT %I.end_receipt_demand(0)' END, schema);
    EXECUTE format($call$SELECT verdict FROM %1$I.commit_batch(0, (SELECT sequence + 1 FROM %1$I.last_batch), NULL, NULL, '{}', '{}',
        '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{ledger-short-ids}', '{""}', '{1x1x1}', '{channel}', $1)$call$, schema)
        INTO verdict USING CASE WHEN NOT spans_migration THEN effects END;
    IF spans_migration THEN
        EXECUTE format('SELECT %I.apply_effect(e) FROM jsonb_array_elements($1) AS e', schema) USING effects;
    END IF;
    EXECUTE format('SELECT %I.announce_payments(0, $1)', schema) USING announced;
    RETURN verdict;
EXCEPTION WHEN raise_exception THEN
    RETURN 'refused';
END
$$;

-- Commits one batch to both schemas. Returns the verdict, or raises an exception that names the first difference.
CREATE FUNCTION compare_batch(batch integer) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    is_large boolean := batch % 100 = 0;
    first integer := CASE WHEN is_large THEN batch * 10000 ELSE 2 * batch END;
    spread integer := CASE WHEN is_large THEN 100000 ELSE pick(2, 8) END;
    effects jsonb := (
        SELECT jsonb_agg(effect) FROM (
            SELECT random_effects(first, spread) FROM generate_series(1, CASE WHEN is_large THEN 300 ELSE pick(1, 6, 14) END)
        ) AS generated (effect)
        WHERE NOT is_large OR effect->>'kind' IS DISTINCT FROM 'offer');
    announced bytea[] := ARRAY(SELECT id_of(n) FROM generate_series(first - 30, first + 8) AS n WHERE batch % 7 = 0 AND random() < 0.7);
    expected text := commit_to('former', batch, effects, announced);
    verdict text := commit_to('holdfast', batch, effects, announced);
    name text;
    difference text;
BEGIN
    IF verdict <> expected THEN
        RAISE EXCEPTION 'batch % is %, and was %: %', batch, verdict, expected, effects;
    END IF;
    IF verdict = 'refused' THEN
        -- A rollback returns no numbers, and the two may have stopped at different effects.
        PERFORM setval('holdfast.' || sequencename, nextval('former.' || sequencename)) FROM pg_sequences WHERE schemaname = 'former';
    END IF;
    -- Schema 38 also told the preimage of an inbound payment that has not succeeded.
    UPDATE former.events SET subject = subject - 'preimage'
    WHERE batch % 100 = 0 AND subject->>'direction' = 'inbound' AND subject->>'status' <> 'succeeded';
    -- Each row changes only in a few batches, so it is enough to compare now and then.
    FOR name IN SELECT tablename FROM pg_tables
        WHERE schemaname = 'former' AND tablename NOT IN ('schema_version', 'events_pruned') AND batch % 100 = 0
    LOOP
        -- Only `awaited_receipts.since` is from the clock. Its order shows in the settle sequences. The ledger has gained
        -- columns since.
        EXECUTE format($query$
            WITH old AS (SELECT to_jsonb(t) - 'since' AS row FROM former.%1$I t),
                new AS (SELECT to_jsonb(t) - 'since' - %2$L::text[] AS row FROM holdfast.%1$I t)
            SELECT concat_ws(' instead of ', (TABLE new EXCEPT ALL TABLE old ORDER BY 1 LIMIT 1), (TABLE old EXCEPT ALL TABLE new ORDER BY 1 LIMIT 1))
            $query$, name, CASE name WHEN 'ledger' THEN '{idempotency_key,label,rebalance,txid}' ELSE '{}' END) INTO difference;
        IF difference <> '' THEN
            RAISE EXCEPTION 'after batch %, the table % has %', batch, name, difference;
        END IF;
    END LOOP;
    RETURN verdict;
END
$$;
