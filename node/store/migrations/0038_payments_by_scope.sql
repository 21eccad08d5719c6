-- Lets a scope's list read only that scope's payments. This only adds: triggers fill the table for older leaders too.

CREATE TABLE holdfast.scoped_payments (
    scope     text NOT NULL,
    direction text NOT NULL,
    kind      text NOT NULL,
    sequence  bigint NOT NULL,
    PRIMARY KEY (scope, sequence)
);
CREATE INDEX scoped_by_direction ON holdfast.scoped_payments (scope, direction, sequence);
CREATE INDEX scoped_invoices ON holdfast.scoped_payments (scope, sequence) WHERE direction = 'inbound' AND kind = 'bolt11';
COMMENT ON TABLE holdfast.scoped_payments IS 'The payments of each scope. It follows from holdfast.payment_keys. A payment has several scopes if several have tried to pay it.';

-- A key is scope:NAME:KIND:REST. The payer of an internal payment has a key of another kind for the same id.
CREATE FUNCTION holdfast.list_in_scopes(p holdfast.payments) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO holdfast.scoped_payments (scope, direction, kind, sequence)
    SELECT split_part(key, ':', 2), p.direction, p.kind, p.sequence FROM holdfast.payment_keys
    WHERE payment_id = p.payment_id AND split_part(key, ':', 1) = 'scope'
        AND split_part(key, ':', 3) = CASE p.direction WHEN 'inbound' THEN 'invoice' ELSE 'spend' END
    ON CONFLICT DO NOTHING;
    IF p.direction = 'inbound' AND p.kind = 'offer' THEN
        INSERT INTO holdfast.scoped_payments (scope, direction, kind, sequence)
        SELECT split_part(key, ':', 2), p.direction, p.kind, p.sequence FROM holdfast.payment_keys
        WHERE payment_id = ANY (ARRAY(SELECT offer_id FROM holdfast.offers WHERE offer = p.offer))
            AND split_part(key, ':', 1) = 'scope' AND split_part(key, ':', 3) = 'offer'
        ON CONFLICT DO NOTHING;
    END IF;
END
$$;
COMMENT ON FUNCTION holdfast.list_in_scopes IS 'Adds a payment to each scope that has a key for it, or for its offer.';

CREATE FUNCTION holdfast.scope_payment() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    -- A retry gets a new sequence.
    IF TG_OP = 'UPDATE' THEN
        DELETE FROM holdfast.scoped_payments WHERE sequence = OLD.sequence
            AND scope = ANY (ARRAY(SELECT split_part(key, ':', 2) FROM holdfast.payment_keys WHERE payment_id = OLD.payment_id));
    END IF;
    PERFORM holdfast.list_in_scopes(NEW);
    RETURN NULL;
END
$$;

CREATE FUNCTION holdfast.scope_key() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    -- The scope may have another key for the same payment, which adds it again.
    IF TG_OP = 'DELETE' THEN
        DELETE FROM holdfast.scoped_payments WHERE scope = split_part(OLD.key, ':', 2)
            AND sequence = ANY (ARRAY(SELECT sequence FROM holdfast.payments WHERE payment_id = OLD.payment_id));
    END IF;
    PERFORM holdfast.list_in_scopes(p) FROM holdfast.payments p WHERE p.payment_id = COALESCE(NEW.payment_id, OLD.payment_id);
    RETURN NULL;
END
$$;

--@ long
-- An offer can be too long for a B-tree.
CREATE INDEX CONCURRENTLY IF NOT EXISTS offers_by_text ON holdfast.offers USING hash (offer);

--@ short
CREATE TRIGGER scope_new AFTER INSERT ON holdfast.payments FOR EACH ROW EXECUTE FUNCTION holdfast.scope_payment();
CREATE TRIGGER scope_changed AFTER UPDATE ON holdfast.payments
    FOR EACH ROW WHEN ((OLD.sequence, OLD.kind, OLD.offer) IS DISTINCT FROM (NEW.sequence, NEW.kind, NEW.offer))
    EXECUTE FUNCTION holdfast.scope_payment();
CREATE TRIGGER scope_new AFTER INSERT ON holdfast.payment_keys
    FOR EACH ROW WHEN (starts_with(NEW.key, 'scope:')) EXECUTE FUNCTION holdfast.scope_key();
CREATE TRIGGER scope_released AFTER DELETE ON holdfast.payment_keys
    FOR EACH ROW WHEN (starts_with(OLD.key, 'scope:')) EXECUTE FUNCTION holdfast.scope_key();

--@ long
DO $$
DECLARE
    done bigint := 0;
    last bigint := (SELECT max(sequence) FROM holdfast.payments);
    next bigint;
BEGIN
    PERFORM set_config('lock_timeout', '50', false);
    LOOP
        SELECT max(sequence) INTO next FROM (
            SELECT sequence FROM holdfast.payments WHERE sequence > done AND sequence <= last ORDER BY sequence LIMIT 1000) AS few;
        EXIT WHEN next IS NULL;
        BEGIN
            PERFORM holdfast.list_in_scopes(p) FROM holdfast.payments p WHERE p.sequence > done AND p.sequence <= next;
            done := next;
        EXCEPTION WHEN lock_not_available THEN
            -- The leader has one of these rows and may want another: it goes first.
        END;
        COMMIT;
    END LOOP;
    PERFORM set_config('lock_timeout', '0', false);
END
$$;
