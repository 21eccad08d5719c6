//! The store in Postgres.
//!
//! - [`PgStore`] commits batches while its term is the newest, and loads the node.
//! - [`PgFollower`] shows a standby what has changed.
//! - [`PgCaches`] stores large values that a leader can do without, beside the batches.
//! - [`PgReader`] answers queries on any replica, and reads from a standby server if there is no primary.
//! - In this crate, `schema/` has the functions, triggers and views, and `migrations/` the tables, with comments on each.
//!
//! [`holdfast_postgres`] connects to the servers.

mod activity;
mod caches;
mod chunks;
mod commit;
mod connector;
mod deposits;
mod events;
mod follow;
mod for_lightning;
mod forwards;
mod imported;
mod known;
mod last_record;
mod ledger;
mod load;
mod lookups;
pub(crate) mod migrate;
mod pages;
mod payments;
mod presence;
mod proofs;
pub(crate) mod purpose;
mod read;
mod receipts;
mod revoked;
mod rows;
mod scopes;
pub(crate) mod sequences;
mod servers;
mod settled;
mod sharing;
mod snapshots;
mod text;
mod versions;

pub use holdfast_postgres::{
    Copies, NewestTimeline, PgCertificate, PgConfig, PgServer, PgTls, Refusal, SERVER_CERTIFICATE,
};

pub use activity::{Activity, ReplicaRow};
pub use caches::PgCaches;
pub use commit::{NodeIdentity, PgStore, StoreStats};
pub use events::{EventRow, EventSpan};
pub use follow::{PgFollower, read_whole};
pub use imported::PageOutcome;
pub use migrate::migrate;
pub use presence::{Presence, PresenceRow};
pub use proofs::{MinedAt, ProofRow};
pub use read::{ChannelHistory, LeaderRow, LeadershipView, PgReader, Reach, TakeoverRow};
pub use receipts::AwaitedReceipt;
pub use revoked::damaged_histories;
pub use servers::ServerFacts;

/// Why the leader's store cannot be opened or loaded. An unavailable server is not an error: the store waits for it.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("this replica no longer leads: its term is {ours}, the newest is {newest}")]
    Fenced { ours: u64, newest: u64 },
    #[error(
        "this database belongs to node {found} on {found_network}, not to {expected} on {expected_network}: check [postgres] \
         and [signer]"
    )]
    OtherNode { found: String, found_network: String, expected: String, expected_network: String },
    #[error("the database's schema is version {database}, newer than this program's {program}: run a newer program")]
    SchemaTooNew { database: i32, program: i32 },
    #[error(
        "the database's encoding is {encoding}, and a new node needs UTF8 for the texts of peers and payers: create the \
         database again with `createdb --template=template0 --encoding=UTF8 --locale=C`"
    )]
    Encoding { encoding: String },
    /// A part of an existing node is missing or altered. Nothing new is created in its place (P8).
    #[error("the stored node is damaged: {0}")]
    Damaged(String),
    /// Only from [`PgStore::leave_record`], which does not wait.
    #[error("postgres: {0}")]
    Unavailable(String),
    #[error("unexpected data in the database: {0}")]
    Broken(String),
}

/// Returns the term and the number of the newest batch.
pub(crate) const NEWEST_BATCH: &str = "SELECT term, sequence FROM holdfast.last_batch";

/// Keeps this process from moving to another cluster that lacks this batch.
fn saw_batch(config: &PgConfig, term: i64, sequence: i64) {
    config.timeline.saw_commit(holdfast_postgres::SeenCommit { position: (term, sequence), newest: NEWEST_BATCH });
}

/// For columns with a CHECK against negative values.
pub(crate) fn from_bigint(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}
