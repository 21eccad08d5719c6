-- A key says what it belongs to, and a withdrawal finds the payment with its key at any length. This only adds: a leader of 0.9
-- keeps working, and writes no kind.

ALTER TABLE holdfast.payment_keys ADD COLUMN kind text;
COMMENT ON COLUMN holdfast.payment_keys.kind IS 'What the id names: attempt, transaction, failed-withdrawal, channel, invoice, offer, address, or owner if the key only records a scope. Null if 0.9 or an earlier version has written the row.';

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

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payment_keys_hashed ON holdfast.payment_keys (holdfast.hashed_for_withdrawal(key))
    WHERE holdfast.hashed_for_withdrawal(key) IS NOT NULL;
