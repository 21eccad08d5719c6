-- Entries say which request they belong to. This only adds: older entries, and those that a leader of 0.9 books itself,
-- have nulls.

ALTER TABLE holdfast.ledger
    ADD COLUMN idempotency_key text, ADD COLUMN label text, ADD COLUMN rebalance boolean, ADD COLUMN txid text;
