-- If a client chooses the routes, each part of a payment has a key of its own. The payment must still be booked once.

CREATE OR REPLACE VIEW holdfast_public.payment_attempts AS
WITH paying AS NOT MATERIALIZED (
    -- If the node pays its own invoice, the key that created the invoice has the same payment id.
    SELECT k.key, k.payment_id, k.at, k.failed_attempt FROM holdfast.payment_keys k
    WHERE NOT EXISTS (SELECT FROM holdfast.payments i
        WHERE i.payment_id = k.payment_id AND i.direction = 'inbound' AND i.created_at = k.at)
)
SELECT k.key AS idempotency_key, encode(a.payment_id, 'hex') AS payment_id, a.status, a.amount_msat, a.fee_msat,
       encode(a.preimage, 'hex') AS preimage, a.failure, a.label, k.at AS ordered_at, a.updated_at
FROM paying k
JOIN holdfast.payments p ON p.payment_id = k.payment_id AND p.direction = 'outbound',
LATERAL jsonb_populate_record(p, COALESCE(k.failed_attempt, '{}')) AS a
WHERE a.status = 'failed' OR NOT EXISTS (SELECT FROM paying later
    WHERE later.payment_id = k.payment_id AND later.failed_attempt IS NULL AND (later.at, later.key) > (k.at, k.key));
COMMENT ON COLUMN holdfast_public.payment_attempts.idempotency_key IS 'The key under which the payment, or its last part, was ordered.';
