-- Lists are ordered by sequence, because the clock can go back. This only adds: older programs still use the indexes by time.
--
-- As in migration 33, the condition on the time leaves no row out. It keeps lookups by id from using these indexes.

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_paged_by_direction ON holdfast.payments (direction, sequence)
    WHERE created_at IS NOT NULL;

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_paged_by_status ON holdfast.payments (status, sequence)
    WHERE status <> 'succeeded' AND created_at IS NOT NULL;

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_paged_by_label ON holdfast.payments (label, sequence)
    WHERE label IS NOT NULL AND created_at IS NOT NULL;

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_paged_invoices ON holdfast.payments (sequence)
    WHERE direction = 'inbound' AND kind = 'bolt11' AND created_at IS NOT NULL;

--@ long
-- Unpaid invoices stay pending for ever, so the index by status does not find the few payments in flight.
CREATE INDEX CONCURRENTLY IF NOT EXISTS payments_paged_in_flight ON holdfast.payments (sequence)
    WHERE direction = 'outbound' AND status = 'pending' AND created_at IS NOT NULL;

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS forwards_paged_by_incoming ON holdfast.forwards (incoming_channel, sequence);

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS forwards_paged_by_outgoing ON holdfast.forwards (outgoing_channel, sequence);
