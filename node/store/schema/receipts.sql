-- Inbound payments get a settle sequence when they succeed, so that a client can ask for those that it has missed.
--
-- A gateway that demands receipts hides a payment to us until it has one, which can take hours. If the payment had its
-- settle sequence and its event meanwhile, clients would have to wait for it, or move their cursors past it. So while a
-- gateway demands receipts, a payment gets both together with its receipt: the node *announces* it then.

CREATE OR REPLACE FUNCTION holdfast.number_settlement() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    -- An insert that becomes an update runs this twice.
    IF TG_OP = 'INSERT' AND EXISTS (
        SELECT FROM holdfast.payments p WHERE p.payment_id = NEW.payment_id AND p.direction = 'inbound')
    THEN
        RETURN NEW;
    END IF;
    IF NOT EXISTS (SELECT FROM holdfast.receipt_demand WHERE singleton) THEN
        NEW.settle_sequence := nextval('holdfast.settle_sequence');
    ELSIF OLD.status IS DISTINCT FROM 'succeeded' THEN
        INSERT INTO holdfast.awaited_receipts (payment_id) VALUES (NEW.payment_id) ON CONFLICT DO NOTHING;
    END IF;
    RETURN NEW;
END
$$;
CREATE OR REPLACE TRIGGER number_settlement BEFORE INSERT OR UPDATE OF status ON holdfast.payments
    FOR EACH ROW WHEN (NEW.direction = 'inbound' AND NEW.status = 'succeeded' AND NEW.settle_sequence IS NULL)
    EXECUTE FUNCTION holdfast.number_settlement();

CREATE OR REPLACE FUNCTION holdfast.announce_awaited(p_ids bytea[]) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    ids bytea[];
    -- The settle sequence of each id. A join instead could keep a plan that reads all payments.
    numbers jsonb;
BEGIN
    WITH due AS (DELETE FROM holdfast.awaited_receipts WHERE payment_id = ANY (p_ids) RETURNING *)
    SELECT array_agg(payment_id), jsonb_object_agg(encode(payment_id, 'hex'), number) INTO ids, numbers
    FROM (SELECT payment_id, nextval('holdfast.settle_sequence') AS number FROM due ORDER BY since) AS numbered;
    WITH announced AS (
        UPDATE holdfast.payments p SET settle_sequence = (numbers ->> encode(payment_id, 'hex'))::bigint
        WHERE payment_id = ANY (ids) AND direction = 'inbound' RETURNING p AS payment)
    INSERT INTO holdfast.events (topic, event, subject)
    SELECT 'payment', 'succeeded', holdfast.payment_subject(payment) FROM announced ORDER BY (payment).settle_sequence;
END
$$;
COMMENT ON FUNCTION holdfast.announce_awaited IS 'Gives those of these payments that are awaited their settle sequence and their event. The caller holds the locks of a batch.';

CREATE OR REPLACE FUNCTION holdfast.apply_receipts(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO holdfast.receipts SELECT * FROM jsonb_populate_recordset(NULL::holdfast.receipts, e->'receipts')
    ON CONFLICT DO NOTHING;
    PERFORM holdfast.announce_awaited(ARRAY(SELECT jsonb_array_elements_text(e->'announced')::bytea));
END
$$;

-- A leader of 0.8 calls this too.
CREATE OR REPLACE FUNCTION holdfast.announce_payments(p_term bigint, p_ids bytea[]) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM holdfast.awaited_receipts WHERE payment_id = ANY (p_ids)) THEN
        RETURN;
    END IF;
    IF holdfast.lock_out_batches() = p_term THEN
        PERFORM holdfast.announce_awaited(p_ids);
    END IF;
END
$$;
COMMENT ON FUNCTION holdfast.announce_payments IS 'Announces payments between two batches, if p_term is the newest term.';

CREATE OR REPLACE FUNCTION holdfast.end_receipt_demand(p_term bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF holdfast.lock_out_batches() = p_term THEN
        DELETE FROM holdfast.receipt_demand;
        PERFORM holdfast.announce_payments(p_term, ARRAY(SELECT payment_id FROM holdfast.awaited_receipts));
    END IF;
END
$$;
