-- Our own Lightning payments, and forwards. A payment has one row, which shows its newest attempt. When another attempt
-- begins, the idempotency keys of the failed one keep a copy of the row.

-- No payment id may occur twice. Rows, numbers and events follow the order of the array.
--
-- Each statement that searches also names the ids, so that a plan from the time of an empty table reads only their rows.
CREATE OR REPLACE FUNCTION holdfast.apply_payments(changes holdfast.payments[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    change holdfast.payments;
    -- The ids of those changes that need each of the further statements.
    begun bytea[];
    detailed bytea[];
    failed bytea[];
    ended record;
    written bigint;
BEGIN
    FOREACH change IN ARRAY changes LOOP
        IF change.direction = 'outbound' AND (change.status <> 'succeeded' OR change.invoice IS NOT NULL) THEN
            begun := begun || change.payment_id;
        END IF;
        IF num_nonnulls(change.sealed_preimage, change.custom_records, change.heights) > 0 THEN
            detailed := detailed || change.payment_id;
        END IF;
        IF change.direction = 'outbound' AND change.status = 'failed' THEN
            failed := failed || change.payment_id;
        END IF;
    END LOOP;

    IF begun IS NOT NULL THEN
        FOR ended IN SELECT p.payment_id, p.status FROM holdfast.payments p
            WHERE p.payment_id = ANY (begun) AND p.direction = 'outbound' AND p.status IN ('succeeded', 'failed')
        LOOP
            SELECT * INTO change FROM unnest(changes) AS c WHERE c.payment_id = ended.payment_id;
            IF ended.status = 'succeeded' AND change.status = 'pending' THEN
                -- Nothing of this batch is written, so nothing of it leaves the replica either.
                RAISE EXCEPTION 'a payment that succeeded was begun again';
            END IF;
            -- A new attempt with the hash of a failed payment may pay somebody else, so it inherits the label only if it
            -- pays the same invoice. Only the beginning of an attempt and a success have an amount. An internal payment is
            -- both, and has an invoice. The trigger `keep_failed_attempt` gives the old row to its keys.
            IF ended.status = 'failed' AND change.amount_msat IS NOT NULL THEN
                UPDATE holdfast.payments p SET
                    kind = change.kind, invoice = change.invoice, metadata = change.metadata,
                    label = CASE WHEN lower(p.invoice) = lower(change.invoice) THEN p.label END
                WHERE p.payment_id = change.payment_id AND p.direction = 'outbound';
            END IF;
        END LOOP;
    END IF;

    -- What succeeded is final. Nor does a payment of another kind, such as a keysend by somebody who knows the
    -- preimage, touch the row of an invoice of ours. A claimed payment that its payer has timed out is final too: a leader
    -- of 0.9 takes LDK's repeated report of the claim for a success.
    INSERT INTO holdfast.payments AS p
        (payment_id, payment_hash, direction, kind, status, amount_msat, fee_msat, preimage, failure, invoice, offer,
         label, metadata, payer_note, cancel_height, sealed_preimage, custom_records, heights)
    SELECT payment_id, payment_hash, direction, kind, status, amount_msat, fee_msat, preimage,
        CASE status WHEN 'failed' THEN failure END, invoice, offer, label, metadata, payer_note, cancel_height,
        CASE WHEN status <> 'succeeded' THEN sealed_preimage END,
        CASE WHEN status <> 'succeeded' THEN custom_records END,
        CASE WHEN status <> 'succeeded' THEN heights END
    FROM unnest(changes)
    ON CONFLICT (payment_id, direction) DO UPDATE SET
        status = EXCLUDED.status,
        payment_hash = COALESCE(EXCLUDED.payment_hash, p.payment_hash),
        amount_msat = COALESCE(EXCLUDED.amount_msat, p.amount_msat),
        fee_msat = COALESCE(EXCLUDED.fee_msat, p.fee_msat),
        preimage = COALESCE(EXCLUDED.preimage, p.preimage),
        invoice = COALESCE(EXCLUDED.invoice, p.invoice),
        offer = COALESCE(EXCLUDED.offer, p.offer),
        label = COALESCE(EXCLUDED.label, p.label),
        metadata = COALESCE(EXCLUDED.metadata, p.metadata),
        payer_note = COALESCE(EXCLUDED.payer_note, p.payer_note),
        cancel_height = COALESCE(EXCLUDED.cancel_height, p.cancel_height),
        sealed_preimage = COALESCE(EXCLUDED.sealed_preimage, p.sealed_preimage),
        custom_records = COALESCE(EXCLUDED.custom_records, p.custom_records),
        heights = COALESCE(EXCLUDED.heights, p.heights),
        failure = CASE EXCLUDED.status WHEN 'failed' THEN COALESCE(EXCLUDED.failure, p.failure) END,
        updated_at = now()
    WHERE p.status <> 'succeeded' AND (p.direction = 'outbound' OR p.kind = EXCLUDED.kind)
        AND (p.direction = 'outbound' OR p.preimage IS NULL OR p.failure IS DISTINCT FROM 'timeout')
        AND (p.status <> EXCLUDED.status OR p.failure IS DISTINCT FROM COALESCE(EXCLUDED.failure, p.failure)
            OR (p.payment_hash, p.amount_msat, p.fee_msat, p.preimage, p.invoice, p.offer, p.label, p.metadata,
            p.payer_note, p.cancel_height) IS DISTINCT FROM
           (COALESCE(EXCLUDED.payment_hash, p.payment_hash), COALESCE(EXCLUDED.amount_msat, p.amount_msat),
            COALESCE(EXCLUDED.fee_msat, p.fee_msat), COALESCE(EXCLUDED.preimage, p.preimage),
            COALESCE(EXCLUDED.invoice, p.invoice), COALESCE(EXCLUDED.offer, p.offer),
            COALESCE(EXCLUDED.label, p.label), COALESCE(EXCLUDED.metadata, p.metadata),
            COALESCE(EXCLUDED.payer_note, p.payer_note), COALESCE(EXCLUDED.cancel_height, p.cancel_height)));
    GET DIAGNOSTICS written = ROW_COUNT;

    -- A row that this has skipped still gets the details, and keeps its time.
    IF detailed IS NOT NULL AND written < cardinality(changes) THEN
        UPDATE holdfast.payments p SET
            sealed_preimage = COALESCE(c.sealed_preimage, p.sealed_preimage),
            custom_records = COALESCE(c.custom_records, p.custom_records),
            heights = COALESCE(c.heights, p.heights)
        FROM unnest(changes) AS c
        WHERE p.payment_id = ANY (detailed) AND (p.payment_id, p.direction) = (c.payment_id, c.direction)
            AND p.status <> 'succeeded' AND (p.sealed_preimage, p.custom_records, p.heights) IS DISTINCT FROM
               (COALESCE(c.sealed_preimage, p.sealed_preimage), COALESCE(c.custom_records, p.custom_records),
                COALESCE(c.heights, p.heights));
    END IF;
    -- The obstacle belongs to the failure that was just written. It begins no attempt, so it has its own statement.
    IF failed IS NOT NULL THEN
        UPDATE holdfast.payments p SET obstacle = c.obstacle
        FROM unnest(changes) AS c
        WHERE p.payment_id = ANY (failed) AND (p.payment_id, p.direction) = (c.payment_id, c.direction)
            AND p.status = 'failed' AND p.obstacle IS DISTINCT FROM c.obstacle;
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION holdfast.apply_keys(keys holdfast.payment_keys[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    inserted bigint;
BEGIN
    INSERT INTO holdfast.payment_keys (key, request, payment_id, kind)
    SELECT key, request, payment_id, kind FROM unnest(keys) ON CONFLICT DO NOTHING;
    GET DIAGNOSTICS inserted = ROW_COUNT;
    IF inserted = cardinality(keys) THEN
        RETURN;
    END IF;
    PERFORM FROM unnest(keys) AS given WHERE NOT EXISTS (
        SELECT FROM holdfast.payment_keys k
        WHERE k.key = given.key AND (k.request, k.payment_id) IS NOT DISTINCT FROM (given.request, given.payment_id)
        OFFSET 0);
    IF FOUND THEN
        -- Nothing of this batch is written, so nothing of it leaves the replica either.
        RAISE EXCEPTION 'the idempotency key of another payment was used again';
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION holdfast.apply_round(
    changes holdfast.payments[], keys holdfast.payment_keys[], parts holdfast.payment_parts[]
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF changes IS NOT NULL THEN
        PERFORM holdfast.apply_payments(changes);
    END IF;
    IF keys IS NOT NULL THEN
        PERFORM holdfast.apply_keys(keys);
    END IF;
    IF parts IS NOT NULL THEN
        INSERT INTO holdfast.payment_parts
            (part_id, payment_id, direction, outcome, channel, hops, amount_msat, fee_msat, held_ms, failure, failed_channel)
        SELECT part_id, payment_id, direction, outcome, channel, hops, amount_msat, fee_msat, held_ms, failure, failed_channel
        FROM unnest(parts) ON CONFLICT DO NOTHING;
    END IF;
END
$$;
COMMENT ON FUNCTION holdfast.apply_round IS 'Writes payments, then their keys, then their parts; part of apply_effects. Null means none.';

CREATE OR REPLACE FUNCTION holdfast.keep_failed_attempt() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    -- The key of the new attempt is written after its row.
    UPDATE holdfast.payment_keys SET failed_attempt = to_jsonb(OLD)
        WHERE payment_id = OLD.payment_id AND failed_attempt IS NULL;
    RETURN NULL;
END
$$;
-- An attempt begins as pending or failed. A success right after a failure would be that of the same attempt.
CREATE OR REPLACE TRIGGER keep_failed_attempt AFTER UPDATE OF status, kind ON holdfast.payments
    FOR EACH ROW WHEN (OLD.direction = 'outbound' AND OLD.status = 'failed' AND NEW.status <> 'succeeded')
    EXECUTE FUNCTION holdfast.keep_failed_attempt();

-- A client that follows the index of payments has passed the failure, and would miss its retry. Lists go by both columns.
CREATE OR REPLACE FUNCTION holdfast.number_retry() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.sequence := nextval(pg_get_serial_sequence('holdfast.payments', 'sequence'));
    NEW.created_at := now();
    RETURN NEW;
END
$$;
CREATE OR REPLACE TRIGGER number_retry BEFORE UPDATE OF status ON holdfast.payments
    FOR EACH ROW WHEN (OLD.direction = 'outbound' AND OLD.status = 'failed' AND NEW.status <> 'failed')
    EXECUTE FUNCTION holdfast.number_retry();

-- When a BOLT 11 invoice expires, in seconds since the Unix epoch. Anything else never does. An index calls this for each
-- new row, so it must not fail for any text.
CREATE OR REPLACE FUNCTION holdfast.expires_s(invoice text) RETURNS numeric LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE COST 10000 AS $$
DECLARE
    digits CONSTANT text := 'qpzry9x8gf2tvdw0s3jn54khce6mua7l';
    never CONSTANT numeric := 2::numeric ^ 64;
    -- Five bits for each character: the time, tagged fields, and 110 characters of signature and checksum. A pattern that
    -- captured them would take several passes over the text.
    body bytea := CASE WHEN invoice COLLATE "C" ~ '^ln(?:bc|tb|sb)[0-9a-z]*1[02-9a-z]*$'
        THEN convert_to(split_part(invoice COLLATE "C", '1', -1), 'UTF8') END;
    fields_end integer := length(body) - 110;
    at integer := 7;
    size integer;
    made_s numeric := 0;
    lifetime_s numeric := 0;
BEGIN
    IF body IS NULL OR fields_end < at THEN
        RETURN never;
    END IF;
    FOR i IN 0..6 LOOP
        made_s := made_s * 32 + strpos(digits, chr(get_byte(body, i))) - 1;
    END LOOP;
    WHILE at + 3 <= fields_end LOOP
        size := greatest(0, 32 * strpos(digits, chr(get_byte(body, at + 1))) + strpos(digits, chr(get_byte(body, at + 2))) - 33);
        EXIT WHEN at + 3 + size > fields_end;
        IF get_byte(body, at) = ascii('x') THEN
            FOR i IN at + 3..at + 2 + least(size, 13) LOOP
                lifetime_s := lifetime_s * 32 + strpos(digits, chr(get_byte(body, i))) - 1;
            END LOOP;
            RETURN made_s + lifetime_s;
        END IF;
        at := at + 3 + size;
    END LOOP;
    RETURN made_s + 3600;
END
$$;

-- A forward whose incoming channel has closed has no fee, and LDK reports it again after each restart. Duplicates are
-- detected by the two channels and the amount in satoshi, because the reported amount lacks its last three digits if
-- the HTLC was claimed on chain.
CREATE OR REPLACE FUNCTION holdfast.skip_repeated_forward() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM holdfast.forwards
               WHERE incoming_channel = NEW.incoming_channel AND outgoing_channel = NEW.outgoing_channel
                 AND amount_msat / 1000 IS NOT DISTINCT FROM NEW.amount_msat / 1000) THEN
        RETURN NULL;
    END IF;
    RETURN NEW;
END
$$;
CREATE OR REPLACE TRIGGER skip_repeated_forward BEFORE INSERT ON holdfast.forwards
    FOR EACH ROW WHEN (NEW.fee_msat IS NULL) EXECUTE FUNCTION holdfast.skip_repeated_forward();
