-- Keeps the proofs that the wallet's transactions are mined, because bitcoind may prune their blocks. This only adds:
-- 0.9 ignores the table, and the next leader that knows it fills the gaps.

CREATE TABLE holdfast.block_proofs (
    height     bigint PRIMARY KEY CHECK (height >= 0),
    block_hash bytea NOT NULL CHECK (length(block_hash) = 32),
    txids      bytea[] NOT NULL,
    proof      bytea NOT NULL
);
COMMENT ON TABLE holdfast.block_proofs IS 'Merkle branches of the wallet''s transactions, for gateways. The leader rebuilds a missing or stale row from its block. Ids are in the byte order of their hash.';
