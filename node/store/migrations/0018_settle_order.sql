-- Inbound payments get a number when they succeed, so that a client can ask for those that it has missed. They also keep
-- the payer's custom records, and a preimage that the invoice's creator has chosen. This only adds.

ALTER TABLE holdfast.payments
    ADD COLUMN settle_sequence bigint, ADD COLUMN sealed_preimage bytea, ADD COLUMN custom_records jsonb,
    ADD COLUMN heights jsonb;
COMMENT ON COLUMN holdfast.payments.settle_sequence IS 'The order in which inbound payments have succeeded. Null for those from before this column.';
COMMENT ON COLUMN holdfast.payments.sealed_preimage IS 'Encrypted with a secret that the signers give only to the leader.';
COMMENT ON COLUMN holdfast.payments.custom_records IS 'The payer''s records, by decimal type, in hex.';
COMMENT ON COLUMN holdfast.payments.heights IS 'If it was held or has records: the block heights at which it came, and from which it could not be claimed.';

CREATE SEQUENCE holdfast.settle_sequence;

CREATE FUNCTION holdfast.number_settlement() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    -- An insert that becomes an update runs this twice.
    IF TG_OP = 'UPDATE' OR NOT EXISTS (
        SELECT FROM holdfast.payments p WHERE p.payment_id = NEW.payment_id AND p.direction = 'inbound')
    THEN
        NEW.settle_sequence := nextval('holdfast.settle_sequence');
    END IF;
    RETURN NEW;
END
$$;
CREATE TRIGGER number_settlement BEFORE INSERT OR UPDATE OF status ON holdfast.payments
    FOR EACH ROW WHEN (NEW.direction = 'inbound' AND NEW.status = 'succeeded' AND NEW.settle_sequence IS NULL)
    EXECUTE FUNCTION holdfast.number_settlement();

CREATE OR REPLACE FUNCTION holdfast.apply_effect(e jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    CASE e->>'effect'
    WHEN 'deposit' THEN
        PERFORM holdfast.apply_deposit(e);
    WHEN 'ledger' THEN
        PERFORM holdfast.book(e->>'kind', e->>'from', e->>'to', (e->>'amount_msat')::bigint, e->>'reference',
                              (e->>'block_height')::bigint, (e->>'reversal')::boolean);
    ELSE
        PERFORM holdfast.apply_other_effect(e);
    END CASE;
    IF COALESCE(e->>'sealed_preimage', e->>'custom_records', e->>'heights') IS NOT NULL THEN
        UPDATE holdfast.payments p SET
            sealed_preimage = COALESCE((e->>'sealed_preimage')::bytea, p.sealed_preimage),
            custom_records = COALESCE((e->>'custom_records')::jsonb, p.custom_records),
            heights = COALESCE((e->>'heights')::jsonb, p.heights)
        WHERE p.payment_id = (e->>'payment_id')::bytea AND p.direction = e->>'direction' AND p.status <> 'succeeded';
    END IF;
END
$$;

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_settled ON holdfast.payments (settle_sequence)
    WHERE settle_sequence IS NOT NULL;
