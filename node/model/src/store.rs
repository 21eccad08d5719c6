//! Writes the node's state, and describes what the next leader loads.

use std::{collections::HashMap, fmt, ops::Range, sync::Arc};

use async_trait::async_trait;

use crate::{
    batch::{Batch, Deposit, KvKey, MonitorKey},
    rows::PaymentRow,
};

/// Stores batches. `commit` returns only when the batch is durable, or can never be.
#[async_trait]
pub trait Store: Send + Sync {
    async fn commit(&self, batch: &Batch) -> Result<(), CommitError> {
        self.commit_and_read(batch, &[]).await.map(drop)
    }

    /// Commits the batch, and returns the payments with these ids as it has left them, in both directions. If only the
    /// read fails, the batch still counts, and no rows are returned.
    async fn commit_and_read(&self, batch: &Batch, payment_ids: &[[u8; 32]]) -> Result<Vec<PaymentRow>, CommitError>;

    /// Begins to replace a monitor and its updates with a snapshot that is no newer than the last batch. Later batches
    /// do not wait for it. The store may drop it.
    async fn compact(&self, _snapshot: Snapshot) {}
}

/// A monitor's full encoding that only saves the next leader time: it adds nothing to the stored updates and the chain.
pub struct Snapshot {
    pub key: MonitorKey,
    pub update_id: u64,
    /// Makes the encoding from the stored one and its updates up to `update_id`, if it can. Blocks for seconds.
    pub fold: Box<dyn Fn(LoadedMonitor) -> Option<Folded> + Send + Sync>,
}

/// The result of a [`Snapshot`]. The store writes all of it or nothing.
pub struct Folded {
    pub monitor: Vec<u8>,
    pub moved: Option<MovedCommitments>,
}

/// The HTLCs of commitments that a peer has revoked, outside the channel's monitor. Only a penalty needs them.
#[derive(Clone, Debug)]
pub struct MovedCommitments {
    /// A channel's first commitment has the number 0. The ranges of a channel may overlap.
    pub numbers: Range<u64>,
    /// How many different HTLCs have an output in them.
    pub htlcs: u64,
    pub bytes: Vec<u8>,
}

/// What the store has of one revoked commitment.
#[derive(Debug, PartialEq, Eq)]
pub enum Recalled {
    /// The commitment with this number has never left its monitor.
    NotMoved,
    /// The bytes of each intact [`MovedCommitments`] with this number.
    Rows(Vec<Vec<u8>>),
    /// It has left its monitor, and its row is missing or damaged.
    Lost,
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("key", &self.key).field("update_id", &self.update_id).finish_non_exhaustive()
    }
}

/// Why a batch can never be committed. The store retries everything else: lost connections, serialisation failures,
/// deadlocks, a missing synchronous standby.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// Another replica leads. This process must stop before it writes, signs or sends anything more.
    #[error("this replica no longer leads: its term is {ours}, the newest is {newest}")]
    Fenced { ours: u64, newest: u64 },
    /// The batch's content is at fault, such as a value that no column can hold. Input from outside can cause this.
    #[error("the store refused a batch: {0}")]
    Refused(String),
    /// No batch can be committed, for example because the database was replaced by an older copy.
    #[error("the store is broken: {0}")]
    Broken(String),
}

/// Everything that a leader needs to start its node, as of the last commit, except what the reader has already.
#[derive(Debug, Default)]
pub struct Loaded {
    /// The encoded `ChannelManager`; absent before the first commit of a new node.
    pub manager: Option<Vec<u8>>,
    /// The monitors that are new to the reader, or were written in full again.
    pub monitors: Vec<LoadedMonitor>,
    /// Further updates of the monitors that the reader has.
    pub continued: HashMap<MonitorKey, Vec<(u64, Vec<u8>)>>,
    /// Everything written with [`KvWrite`](crate::KvWrite), on the shelves whose version is new to the reader.
    pub kv: HashMap<KvKey, Vec<u8>>,
    /// The monitors that are no longer loaded, because their channels are resolved.
    pub archived: Vec<MonitorKey>,
    /// Deposits that may still change.
    pub deposits: Vec<Deposit>,
    /// All that the store has. Whatever is not listed is gone.
    pub versions: Versions,
}

/// Names one state of the store, so that a reader can ask for the changes since. The default is an empty store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    pub monitors: HashMap<MonitorKey, MonitorVersion>,
    pub shelves: HashMap<Shelf, Version>,
    /// By the name of the [cache](Caches).
    pub caches: HashMap<String, Version>,
    /// The pieces of the encoded manager, by their hashes. A commit changes few of them.
    pub chunks: HashMap<[u8; 32], Arc<[u8]>>,
}

/// Two equal versions name the same content. They have no order: a restored database may go back.
pub type Version = String;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MonitorVersion {
    /// Of the full encoding.
    pub full: Version,
    /// The newest update, whether the full encoding contains it or not.
    pub update_id: u64,
}

/// Records that share a version, and are read together.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Shelf {
    pub primary: String,
    /// The last byte of their keys. All bytes beyond ASCII count as 128.
    pub last: u8,
}

impl Shelf {
    pub fn of(key: &KvKey) -> Self {
        Self { primary: key.primary.clone(), last: Self::last(key) }
    }

    pub fn last(key: &KvKey) -> u8 {
        key.key.bytes().last().unwrap_or(0).min(128)
    }
}

/// A channel's monitor: the last full encoding, and the later updates in order.
#[derive(Debug)]
pub struct LoadedMonitor {
    pub key: MonitorKey,
    pub full: Vec<u8>,
    pub updates: Vec<(u64, Vec<u8>)>,
}

/// Stores large values that a leader can do without: the network graph and the scores of channels.
#[async_trait]
pub trait Caches: Send + Sync {
    /// The last value that was stored completely, if there is one. Waits while the server is down.
    async fn load(&self, name: &str) -> Option<Vec<u8>>;

    /// Replaces the previous value.
    async fn store(&mut self, name: &str, value: Vec<u8>) -> Result<(), NotCached>;
}

/// Why a value was not stored. The previous one is still there.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotCached(pub String);
