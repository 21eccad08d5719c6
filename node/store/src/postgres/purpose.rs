//! The kinds of database session that the node opens, with their timeouts.

use holdfast_postgres::Purpose;

/// Holds the leader's lock. The server ends the session after 1.5 s of silence, and notices a dead client while it waits.
pub(crate) const LOCK: Purpose = Purpose {
    name: "lock",
    settings: "-c idle_session_timeout=1500 -c client_connection_check_interval=1000 -c tcp_keepalives_idle=1 \
               -c tcp_keepalives_interval=1 -c tcp_keepalives_count=3 -c statement_timeout=0 -c lock_timeout=0",
    reads_standby: false,
};

/// Commits batches. Every lookup of a batch is by key.
pub(crate) const WRITE: Purpose = Purpose {
    name: "write",
    settings: "-c idle_in_transaction_session_timeout=2000 -c statement_timeout=30000 -c lock_timeout=5000 \
               -c jit=off -c enable_seqscan=off -c plan_cache_mode=force_generic_plan",
    reads_standby: false,
};

/// Loads the node or changes the schema: long statements on the primary.
pub(crate) const SETUP: Purpose = Purpose {
    name: "setup",
    settings: "-c idle_in_transaction_session_timeout=10000 -c lock_timeout=10000 -c jit=off",
    reads_standby: false,
};

/// Keeps a standby's copy of the node current. Only the primary has the versions that a takeover compares.
pub(crate) const FOLLOW: Purpose = Purpose {
    name: "follow",
    settings: "-c idle_in_transaction_session_timeout=10000 -c lock_timeout=10000 -c jit=off",
    reads_standby: false,
};

/// Answers queries; a hot standby is good enough.
pub(crate) const READ: Purpose = Purpose {
    name: "read",
    settings: "-c idle_in_transaction_session_timeout=2000 -c statement_timeout=10000 -c jit=off \
               -c default_transaction_read_only=on",
    reads_standby: true,
};

/// Answers the leader's own queries. It must see its latest commits, and a standby may lag.
pub(crate) const READ_OWN: Purpose = Purpose {
    name: "read-own",
    settings: "-c idle_in_transaction_session_timeout=2000 -c statement_timeout=10000 -c jit=off",
    reads_standby: false,
};

/// Answers the lists of a [`READ`] session.
pub(crate) const LIST: Purpose = Purpose { name: "list", ..READ };

/// Answers the lists of a [`READ_OWN`] session.
pub(crate) const LIST_OWN: Purpose = Purpose { name: "list-own", ..READ_OWN };
