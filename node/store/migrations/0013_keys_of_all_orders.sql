-- Requests for invoices, offers and channels now take idempotency keys too.

COMMENT ON TABLE holdfast.payment_keys IS 'The idempotency keys of clients. What was done under a key is committed with it, and is never done again.';
COMMENT ON COLUMN holdfast.payment_keys.request IS 'SHA-256 over what was asked for.';
COMMENT ON COLUMN holdfast.payment_keys.payment_id IS 'What was done: the id of a payment, the payment hash of an invoice or a claimed refund, the id of an offer, the txid of an on-chain payment in the order of its bytes, or the user id of a channel, followed by zeros.';
