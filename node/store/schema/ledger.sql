-- The ledger. Each entry moves an amount from one account to another, so it is balanced by construction.
--
-- Triggers book Lightning payments from the rows that describe them. So a payment costs no round trip, and one that LDK
-- reports twice is booked once. The leader books everything else.

CREATE OR REPLACE FUNCTION holdfast.is_htlc(kind text) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN kind IN ('sent', 'routing-fee', 'received', 'forward', 'forward-fee');

CREATE OR REPLACE FUNCTION holdfast.add_to_balances() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    htlc_msat bigint := CASE WHEN holdfast.is_htlc(NEW.kind) THEN NEW.amount_msat ELSE 0 END;
BEGIN
    IF NEW.from_account <> 'outside' THEN
        INSERT INTO holdfast.ledger_balances AS b VALUES (NEW.from_account, -NEW.amount_msat, htlc_msat, 0)
        ON CONFLICT (account) DO UPDATE SET msat = b.msat + EXCLUDED.msat, sent_msat = b.sent_msat + htlc_msat;
    END IF;
    IF NEW.to_account <> 'outside' THEN
        INSERT INTO holdfast.ledger_balances AS b VALUES (NEW.to_account, NEW.amount_msat, 0, htlc_msat)
        ON CONFLICT (account) DO UPDATE SET msat = b.msat + EXCLUDED.msat, received_msat = b.received_msat + htlc_msat;
    END IF;
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER add_to_balances AFTER INSERT ON holdfast.ledger
    FOR EACH ROW EXECUTE FUNCTION holdfast.add_to_balances();

CREATE OR REPLACE FUNCTION holdfast.keep_ledger() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'ledger entries never change: add a correction with holdfast.book';
END
$$;
CREATE OR REPLACE TRIGGER keep_ledger BEFORE UPDATE OR DELETE OR TRUNCATE ON holdfast.ledger
    FOR EACH STATEMENT EXECUTE FUNCTION holdfast.keep_ledger();

CREATE OR REPLACE FUNCTION holdfast.book(
    p_kind text, p_from text, p_to text, p_amount_msat bigint, p_reference text,
    p_block_height bigint DEFAULT NULL, p_reversal boolean DEFAULT false
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- An operator books a correction outside any batch. If a batch with higher numbers were committed first, a reader's
    -- cursor would pass the correction. Only batches book HTLCs, and they have the lock already.
    IF NOT holdfast.is_htlc(p_kind) THEN
        PERFORM holdfast.lock_out_batches();
    END IF;
    IF p_amount_msat <> 0 THEN
        INSERT INTO holdfast.ledger (kind, from_account, to_account, amount_msat, reference, block_height, reversal)
        VALUES (p_kind, p_from, p_to, p_amount_msat, p_reference, p_block_height, p_reversal);
    END IF;
END
$$;
COMMENT ON FUNCTION holdfast.book IS 'Adds an entry to the ledger, unless its amount is zero or null.';

CREATE OR REPLACE FUNCTION holdfast.book_entry(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO holdfast.ledger (kind, from_account, to_account, amount_msat, reference, block_height, reversal,
        idempotency_key, label, rebalance, txid)
    SELECT e->>'kind', e->>'from', e->>'to', (e->>'amount_msat')::bigint, e->>'reference', (e->>'block_height')::bigint,
        (e->>'reversal')::boolean, e->>'idempotency_key', e->>'label', (e->>'rebalance')::boolean, e->>'txid'
    WHERE (e->>'amount_msat')::bigint <> 0;
END
$$;
COMMENT ON FUNCTION holdfast.book_entry IS 'Adds an entry of the leader; part of apply_effect.';

-- Both queries search only by the id. With the direction, Postgres could choose an index of the lists.
CREATE OR REPLACE FUNCTION holdfast.payment_details(
    p_id bytea, p_direction text, OUT idempotency_key text, OUT label text, OUT is_paid_by_us boolean
) LANGUAGE plpgsql STABLE AS $$
BEGIN
    -- A service that wraps our invoice is paid under the same hash, but shows an invoice of its own. A payment along
    -- given routes has no invoice, and its money arrives while it is pending.
    SELECT max(p.label) FILTER (WHERE p.direction = p_direction),
        count(*) = 2 AND count(DISTINCT lower(p.invoice COLLATE "C")) <= 1 AND bool_or(
            p.direction = 'outbound' AND (p.status = 'pending' OR p.status = 'succeeded' AND p.invoice IS NOT NULL))
    INTO label, is_paid_by_us FROM holdfast.payments p WHERE p.payment_id = p_id;

    -- The keys of failed attempts have a copy of their row. A leader of 0.9 does not say which keys are those of attempts.
    SELECT k.key INTO idempotency_key FROM holdfast.payment_keys k
    WHERE k.payment_id = p_id AND CASE p_direction
        WHEN 'outbound' THEN k.failed_attempt IS NULL AND coalesce(k.kind, 'attempt') = 'attempt' ELSE k.kind = 'invoice' END
    ORDER BY k.at DESC, k.key DESC LIMIT 1;
END
$$;
COMMENT ON FUNCTION holdfast.payment_details IS 'Returns the key and the label of a payment, and whether the node pays its own invoice under that id.';

CREATE OR REPLACE FUNCTION holdfast.book_part() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    received bytea[];
BEGIN
    INSERT INTO holdfast.ledger (kind, from_account, to_account, amount_msat, reference, reversal,
        idempotency_key, label, rebalance)
    SELECT entry.kind, entry.from_account, entry.to_account, entry.amount_msat, encode(part.payment_id, 'hex'), false,
        details.idempotency_key, details.label,
        -- The money of a rebalance arrives before its outbound parts have rows, so only those can be judged by their route.
        CASE part.direction WHEN 'inbound' THEN details.is_paid_by_us
            ELSE COALESCE(part.hops -> -1 ->> 'node' = (SELECT encode(n.node_id, 'hex') FROM holdfast.node n), false) END
    FROM new_parts part, holdfast.payment_details(part.payment_id, part.direction) AS details,
        -- An outbound part names its channel by a short id. The leader records whose each one is.
        concat('channel:', COALESCE(
            (SELECT encode(k.value, 'hex') FROM holdfast.kv k WHERE part.direction = 'outbound'
                AND k.primary_namespace = 'ledger-short-ids' AND k.secondary_namespace = '' AND k.key = part.channel),
            part.channel, 'unknown')) AS account,
        LATERAL (VALUES
            (1, 'outbound', 'sent', account, 'outside', part.amount_msat),
            (2, 'outbound', 'routing-fee', account, 'outside', part.fee_msat),
            (3, 'inbound', 'received', 'outside', account, part.amount_msat)
        ) AS entry (place, direction, kind, from_account, to_account, amount_msat)
    WHERE part.outcome = 'succeeded' AND entry.direction = part.direction AND entry.amount_msat <> 0
    ORDER BY part.sequence, entry.place;

    received := ARRAY(SELECT payment_id FROM new_parts WHERE direction = 'inbound' AND outcome = 'succeeded');
    IF cardinality(received) > 0 THEN
        INSERT INTO holdfast.paid_twice
        SELECT p.payment_id, p.amount_msat, parts.msat FROM holdfast.payments p,
            LATERAL (SELECT sum(t.amount_msat) AS msat FROM holdfast.payment_parts t
                WHERE t.payment_id = p.payment_id AND t.direction = 'inbound' AND t.outcome = 'succeeded') AS parts
        WHERE p.payment_id = ANY (received) AND p.direction = 'inbound' AND parts.msat > p.amount_msat
        ON CONFLICT (payment_hash) DO UPDATE SET received_msat = EXCLUDED.received_msat;
    END IF;
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER book_part AFTER INSERT ON holdfast.payment_parts REFERENCING NEW TABLE AS new_parts
    FOR EACH STATEMENT EXECUTE FUNCTION holdfast.book_part();

CREATE OR REPLACE FUNCTION holdfast.book_forward() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    incoming text := 'channel:' || encode(NEW.incoming_channel, 'hex');
    outgoing text := 'channel:' || encode(NEW.outgoing_channel, 'hex');
BEGIN
    PERFORM holdfast.book('forward', outgoing, incoming, NEW.amount_msat, NEW.sequence::text);
    PERFORM holdfast.book('forward-fee', 'outside', incoming, NEW.fee_msat, NEW.sequence::text);
    RETURN NULL;
END
$$;
CREATE OR REPLACE TRIGGER book_forward AFTER INSERT ON holdfast.forwards FOR EACH ROW EXECUTE FUNCTION holdfast.book_forward();
