-- Invoices are listed without reading past all keysends, and the other way round. This only adds.

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_kind ON holdfast.payments (kind, created_at, sequence);
