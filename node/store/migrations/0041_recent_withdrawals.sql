-- The doctor finds the recent withdrawals without reading past all payments. This only adds.

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS ledger_withdrawals ON holdfast.ledger (at)
    WHERE kind = 'withdrawal' AND from_account = 'wallet';
