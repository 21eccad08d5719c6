-- A gateway that demands receipts hides a payment to us until it has one, which can take hours. If the payment had its
-- settle sequence and its event meanwhile, clients would have to wait for it, or move their cursors past it. So while a
-- gateway demands receipts, a payment gets both together with its receipt: the node *announces* it then. This only adds.

CREATE TABLE holdfast.receipt_demand (singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton));
COMMENT ON TABLE holdfast.receipt_demand IS 'Has a row while a gateway demands receipts.';

CREATE TABLE holdfast.awaited_receipts (
    payment_id bytea PRIMARY KEY,
    since      timestamptz NOT NULL DEFAULT clock_timestamp()
);
COMMENT ON TABLE holdfast.awaited_receipts IS 'Inbound payments that have succeeded, and have no settle sequence and no event for that yet.';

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

-- Invoices, offers and metadata can be long, and do not change: GetPayment has them.
CREATE FUNCTION holdfast.payment_subject(p holdfast.payments) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN jsonb_strip_nulls(jsonb_build_object(
        'payment_id', encode(p.payment_id, 'hex'), 'payment_hash', encode(p.payment_hash, 'hex'),
        'direction', p.direction, 'kind', p.kind, 'status', p.status, 'amount_msat', p.amount_msat,
        'fee_msat', p.fee_msat, 'preimage', encode(p.preimage, 'hex'), 'failure', p.failure, 'label', p.label,
        'payer_note', p.payer_note, 'cancel_height', p.cancel_height, 'sequence', p.sequence,
        'settle_sequence', p.settle_sequence,
        'created_ms', (extract(epoch FROM p.created_at) * 1000)::bigint,
        'updated_ms', (extract(epoch FROM p.updated_at) * 1000)::bigint));
END
$$;

CREATE OR REPLACE FUNCTION holdfast.payment_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'UPDATE' AND NEW.status = OLD.status THEN
        RETURN NULL;
    END IF;
    IF NEW.direction = 'inbound' AND NEW.status = 'succeeded' AND NEW.settle_sequence IS NULL THEN
        IF TG_OP = 'UPDATE' THEN
            RETURN NULL;
        END IF;
        -- A payment without an invoice can be created as succeeded. Its first event must not say so yet.
        NEW.status := 'pending';
        NEW.preimage := NULL;
    END IF;
    IF TG_OP = 'INSERT' THEN
        INSERT INTO holdfast.events (topic, event, subject) VALUES ('payment', 'created', holdfast.payment_subject(NEW));
    END IF;
    IF TG_OP = 'UPDATE' OR NEW.status <> 'pending' THEN
        INSERT INTO holdfast.events (topic, event, subject)
        VALUES ('payment', CASE NEW.status WHEN 'accepted' THEN 'held' ELSE NEW.status END, holdfast.payment_subject(NEW));
    END IF;
    RETURN NULL;
END
$$;

CREATE FUNCTION holdfast.lock_out_batches() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    newest bigint;
BEGIN
    SELECT term INTO newest FROM holdfast.leadership FOR SHARE;
    PERFORM FROM holdfast.last_batch FOR UPDATE;
    RETURN newest;
END
$$;
COMMENT ON FUNCTION holdfast.lock_out_batches IS 'Takes the locks of a batch, so that events and settle sequences are committed in their order. Returns the newest term.';

CREATE FUNCTION holdfast.announce_payments(p_term bigint, p_ids bytea[]) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
    id bytea;
    payment holdfast.payments;
BEGIN
    IF NOT EXISTS (SELECT FROM holdfast.awaited_receipts WHERE payment_id = ANY (p_ids)) THEN
        RETURN;
    END IF;
    IF holdfast.lock_out_batches() <> p_term THEN
        RETURN;
    END IF;
    FOR id IN SELECT payment_id FROM holdfast.awaited_receipts WHERE payment_id = ANY (p_ids) ORDER BY since LOOP
        DELETE FROM holdfast.awaited_receipts WHERE payment_id = id;
        UPDATE holdfast.payments SET settle_sequence = nextval('holdfast.settle_sequence')
            WHERE payment_id = id AND direction = 'inbound' RETURNING * INTO payment;
        INSERT INTO holdfast.events (topic, event, subject) VALUES ('payment', 'succeeded', holdfast.payment_subject(payment));
    END LOOP;
END
$$;
COMMENT ON FUNCTION holdfast.announce_payments IS 'Gives those of these payments that are awaited their settle sequence and their event, if p_term is the newest term.';

CREATE FUNCTION holdfast.end_receipt_demand(p_term bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF holdfast.lock_out_batches() = p_term THEN
        DELETE FROM holdfast.receipt_demand;
        PERFORM holdfast.announce_payments(p_term, ARRAY(SELECT payment_id FROM holdfast.awaited_receipts));
    END IF;
END
$$;

ALTER TABLE holdfast.leadership_history ADD COLUMN collects_receipts boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN holdfast.leadership_history.collects_receipts IS 'False for a leader before version 0.6. It would never announce a payment, so its election announces all.';

CREATE FUNCTION holdfast.announce_after_rollback() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM holdfast.end_receipt_demand(NEW.term);
    RETURN NULL;
END
$$;
CREATE TRIGGER announce_after_rollback AFTER INSERT ON holdfast.leadership_history
    FOR EACH ROW WHEN (NOT NEW.collects_receipts) EXECUTE FUNCTION holdfast.announce_after_rollback();
