-- Payments are listed by time, label and status without reading the whole table. Most succeed, so an index on those would
-- only cost time.

CREATE OR REPLACE VIEW holdfast_public.payments AS
SELECT p.sequence, encode(p.payment_hash, 'hex') AS payment_hash, p.direction, p.kind,
       CASE p.status WHEN 'accepted' THEN 'held' ELSE p.status END AS status, p.amount_msat, p.fee_msat,
       encode(p.preimage, 'hex') AS preimage, p.failure, p.invoice, p.created_at, p.updated_at,
       encode(p.payment_id, 'hex') AS payment_id, p.offer, p.label, encode(p.metadata, 'hex') AS metadata, p.payer_note,
       p.cancel_height
FROM holdfast.payments p;
COMMENT ON COLUMN holdfast_public.payments.status IS '`pending`, `held` (a hold invoice was paid, and waits to be settled or cancelled), `succeeded` or `failed`; `succeeded` is final.';
COMMENT ON COLUMN holdfast_public.payments.failure IS 'Why it failed: `FailureReason` of the API in lower case, such as `no-route`. Null unless failed.';
COMMENT ON COLUMN holdfast_public.payment_parts.failure IS 'Why it failed, as in `payments`. Null unless failed.';

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_created ON holdfast.payments (created_at, sequence);

--@ long
-- On a node that mostly sends, received payments are rare, and vice versa.
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_direction ON holdfast.payments (direction, created_at, sequence);

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_label ON holdfast.payments (label, created_at, sequence)
    WHERE label IS NOT NULL;

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_unsuccessful ON holdfast.payments (status, created_at, sequence)
    WHERE status <> 'succeeded';
