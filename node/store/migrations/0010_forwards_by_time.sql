-- Indexes that find forwards by period and by channel without reading the whole table.

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS forwards_at ON holdfast.forwards (at, sequence) INCLUDE (amount_msat, fee_msat);

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS forwards_incoming ON holdfast.forwards (incoming_channel, at, sequence);

--@ long
CREATE INDEX CONCURRENTLY IF NOT EXISTS forwards_outgoing ON holdfast.forwards (outgoing_channel, at, sequence);
