-- Lets a scope's list read only that scope's payments.
--
-- A restore loses the scope of each address, invoice and offer that is newer than the backup. An operator can give it back.
-- The scope's clients have skipped the events of those deposits by then, so each gets its newest event again.

-- A key is scope:NAME:KIND:REST. The payer of an internal payment has a key of another kind for the same id.
CREATE OR REPLACE FUNCTION holdfast.list_in_scopes(p holdfast.payments) RETURNS void LANGUAGE plpgsql AS $$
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

CREATE OR REPLACE FUNCTION holdfast.scope_payment() RETURNS trigger LANGUAGE plpgsql AS $$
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
CREATE OR REPLACE TRIGGER scope_new AFTER INSERT ON holdfast.payments FOR EACH ROW EXECUTE FUNCTION holdfast.scope_payment();
CREATE OR REPLACE TRIGGER scope_changed AFTER UPDATE ON holdfast.payments
    FOR EACH ROW WHEN ((OLD.sequence, OLD.kind, OLD.offer) IS DISTINCT FROM (NEW.sequence, NEW.kind, NEW.offer))
    EXECUTE FUNCTION holdfast.scope_payment();

CREATE OR REPLACE FUNCTION holdfast.scope_key() RETURNS trigger LANGUAGE plpgsql AS $$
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
CREATE OR REPLACE TRIGGER scope_new AFTER INSERT ON holdfast.payment_keys
    FOR EACH ROW WHEN (starts_with(NEW.key, 'scope:')) EXECUTE FUNCTION holdfast.scope_key();
CREATE OR REPLACE TRIGGER scope_released AFTER DELETE ON holdfast.payment_keys
    FOR EACH ROW WHEN (starts_with(OLD.key, 'scope:')) EXECUTE FUNCTION holdfast.scope_key();

-- A scope hashes its client's key if that exceeds 256 bytes with the prefix, and the prefix of a withdrawal is six bytes longer
-- than that of a payment. For a payment's key that fits only the shorter one, this returns what a withdrawal makes of it.
CREATE OR REPLACE FUNCTION holdfast.hashed_for_withdrawal(p_key text) RETURNS text LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE AS $$
DECLARE
    of_scope CONSTANT text := 'scope:' || split_part(p_key, ':', 2);
BEGIN
    IF NOT starts_with(p_key, of_scope || ':spend:') OR length(convert_to(p_key, 'UTF8')) <= 250 THEN
        RETURN NULL;
    END IF;
    RETURN of_scope || ':transaction:' || encode(sha256(convert_to(substr(p_key, length(of_scope || ':spend:') + 1), 'UTF8')), 'hex');
END
$$;

CREATE OR REPLACE FUNCTION holdfast.give_owner(p_prefix text, p_id bytea) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    -- A prefix is scope:NAME:KIND:. The payer of an internal payment has a key of another kind for the same id.
    INSERT INTO holdfast.payment_keys (key, request, payment_id, kind)
    SELECT p_prefix || 'assigned:' || encode(p_id, 'hex'), p_id, p_id, 'owner'
    WHERE NOT EXISTS (
        SELECT FROM holdfast.payment_keys
        WHERE payment_id = p_id AND starts_with(key, 'scope:') AND split_part(key, ':', 3) = split_part(p_prefix, ':', 3));
    RETURN FOUND;
END
$$;
COMMENT ON FUNCTION holdfast.give_owner IS 'Gives an id to the scope whose keys have this prefix. Returns false if a scope has it already.';

CREATE OR REPLACE FUNCTION holdfast.assign_lost_deposits(
    p_term bigint, p_address_prefix text, p_addresses text[], p_invoice_prefix text, p_hashes bytea[])
RETURNS TABLE (address_count integer, payment_count integer) LANGUAGE plpgsql AS $$
DECLARE
    assigned text[];
    id bytea;
    payment holdfast.payments;
BEGIN
    IF holdfast.lock_out_batches() <> p_term THEN
        RETURN;
    END IF;
    assigned := ARRAY(
        SELECT a FROM unnest(p_addresses) AS a WHERE holdfast.give_owner(p_address_prefix, sha256(convert_to(a, 'UTF8'))));
    address_count := cardinality(assigned);
    INSERT INTO holdfast.events (topic, event, subject)
    SELECT 'deposit', CASE standing WHEN 'unconfirmed' THEN 'seen' ELSE standing END,
        jsonb_strip_nulls(jsonb_build_object(
            'outpoint', outpoint, 'address', address, 'amount_sat', amount_sat, 'label', label,
            'confirmations', confirmations, 'block_height', block_height, 'block_hash', block_hash))
    FROM holdfast.deposits WHERE address IN (SELECT unnest(assigned)) AND standing <> 'gone' ORDER BY sequence;

    payment_count := 0;
    FOREACH id IN ARRAY p_hashes LOOP
        CONTINUE WHEN NOT holdfast.give_owner(p_invoice_prefix, id);
        payment_count := payment_count + 1;
        -- A payment that still awaits its receipt gets its sequence and its event with that.
        UPDATE holdfast.payments SET settle_sequence = nextval('holdfast.settle_sequence')
            WHERE payment_id = id AND direction = 'inbound' AND settle_sequence IS NOT NULL RETURNING * INTO payment;
        IF FOUND THEN
            INSERT INTO holdfast.events (topic, event, subject) VALUES ('payment', 'succeeded', holdfast.payment_subject(payment));
        END IF;
    END LOOP;
    RETURN NEXT;
END
$$;
COMMENT ON FUNCTION holdfast.assign_lost_deposits IS 'Gives a scope those of these addresses and inbound payments that have none, and reports their deposits again. Returns no row unless p_term is the newest term.';
