-- The books of all three back ends, for SQLite. Each change is one statement, so a crash leaves no half of one.

PRAGMA journal_mode = WAL;

-- A replica can change a label, so only this table says whose a deposit is.
CREATE TABLE IF NOT EXISTS owners (
    hash_or_address TEXT PRIMARY KEY,
    customer TEXT NOT NULL
) STRICT;

-- The id is a payment hash or an outpoint. It is not the webhook's id: after a restore, the node reports a deposit in a new event.
CREATE TABLE IF NOT EXISTS deposits (
    id TEXT PRIMARY KEY,
    customer TEXT NOT NULL,
    amount_msat INTEGER NOT NULL,
    sequence INTEGER NOT NULL
) STRICT;

-- Insert each event of a deposit here, with the amount 0 if a reorganisation has removed it. The newest event counts, so a
-- repeated or late one changes nothing.
CREATE VIEW IF NOT EXISTS deposit_events (id, hash_or_address, amount_msat, sequence) AS SELECT '', '', 0, 0 WHERE false;

CREATE TRIGGER IF NOT EXISTS newest_event_counts INSTEAD OF INSERT ON deposit_events
BEGIN
    INSERT INTO deposits
    SELECT NEW.id, customer, NEW.amount_msat, NEW.sequence FROM owners WHERE hash_or_address = NEW.hash_or_address
    ON CONFLICT (id) DO UPDATE SET amount_msat = excluded.amount_msat, sequence = excluded.sequence
    WHERE excluded.sequence > deposits.sequence;
END;

-- The scope of the first token, or '' if it had none. Each scope has its own idempotency keys, so a token of another one
-- would pay the open withdrawals again, or hear that they are unknown.
CREATE TABLE IF NOT EXISTS scope (name TEXT PRIMARY KEY) STRICT;

CREATE TRIGGER IF NOT EXISTS one_scope BEFORE INSERT ON scope
BEGIN
    SELECT RAISE(ABORT, 'the token has another scope than the books: replace it') FROM scope WHERE name != NEW.name;
END;

-- The id is the idempotency key. The customer pays `fee_msat`, and the node may spend at most that on fees.
CREATE TABLE IF NOT EXISTS withdrawals (
    id TEXT PRIMARY KEY CHECK (length(id) BETWEEN 1 AND 64 AND id NOT GLOB '*[^a-zA-Z0-9_-]*'),
    customer TEXT NOT NULL,
    kind TEXT NOT NULL CHECK (kind IN ('lightning', 'onchain')),
    destination TEXT NOT NULL CHECK (length(destination) <= 8192),
    amount_msat INTEGER NOT NULL CHECK (amount_msat BETWEEN 1 AND 2100000000000000000),
    fee_msat INTEGER NOT NULL CHECK (fee_msat BETWEEN 1 AND 2100000000000000000),
    state TEXT NOT NULL DEFAULT 'open' CHECK (state IN ('open', 'paid', 'refunded')),
    CHECK (kind = 'lightning' OR (amount_msat % 1000 = 0 AND fee_msat % 1000 = 0))
) STRICT;

-- The part of a Lightning address before the @.
CREATE TABLE IF NOT EXISTS names (
    name TEXT PRIMARY KEY CHECK (length(name) BETWEEN 1 AND 64 AND name NOT GLOB '*[^a-z0-9._-]*'),
    customer TEXT NOT NULL
) STRICT;

CREATE VIEW IF NOT EXISTS balances AS
SELECT customer, sum(msat) AS balance_msat FROM (
    SELECT customer, amount_msat AS msat FROM deposits
    UNION ALL
    SELECT customer, -amount_msat - fee_msat FROM withdrawals WHERE state != 'refunded'
) GROUP BY customer;

CREATE TRIGGER IF NOT EXISTS one_request_for_each_id BEFORE INSERT ON withdrawals
BEGIN
    SELECT RAISE(ABORT, 'another withdrawal has this id') FROM withdrawals
    WHERE id = NEW.id AND (customer, kind, destination, amount_msat, fee_msat)
        != (NEW.customer, NEW.kind, NEW.destination, NEW.amount_msat, NEW.fee_msat);
END;

CREATE TRIGGER IF NOT EXISTS no_overdraft AFTER INSERT ON withdrawals
BEGIN
    SELECT RAISE(ABORT, 'the balance is too low') FROM balances WHERE customer = NEW.customer AND balance_msat < 0;
END;
