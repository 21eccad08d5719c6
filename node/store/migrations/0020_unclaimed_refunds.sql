-- Anyone who reads a refund can claim its money, and an invoice for it repeats its fields. Older leaders keep working.

CREATE OR REPLACE VIEW holdfast_public.payments AS
SELECT p.sequence, encode(p.payment_hash, 'hex') AS payment_hash, p.direction, p.kind,
       CASE p.status WHEN 'accepted' THEN 'held' ELSE p.status END AS status, p.amount_msat, p.fee_msat,
       encode(p.preimage, 'hex') AS preimage, p.failure,
       CASE WHEN p.kind <> 'refund' OR p.status = 'succeeded' THEN p.invoice END AS invoice, p.created_at, p.updated_at,
       encode(p.payment_id, 'hex') AS payment_id,
       CASE WHEN p.kind <> 'refund' OR p.status = 'succeeded' THEN p.offer END AS offer,
       p.label, encode(p.metadata, 'hex') AS metadata, p.payer_note, p.cancel_height
FROM holdfast.payments p;
COMMENT ON COLUMN holdfast_public.payments.offer IS 'The BOLT 12 offer or refund. A refund and its `invoice` are null until the payment has succeeded.';
