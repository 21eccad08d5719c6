//! Writes the node's state, and describes what the next leader loads.

use std::collections::HashMap;

use async_trait::async_trait;

use crate::batch::{Batch, Deposit, KvKey, MonitorKey};

/// Stores batches. `commit` returns only when the batch is durable, or can never be.
#[async_trait]
pub trait Store: Send + Sync {
    async fn commit(&self, batch: &Batch) -> Result<(), CommitError>;
}

/// Why a batch can never be committed. The store retries everything else: lost connections, serialisation failures,
/// deadlocks, a missing synchronous standby.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// Another replica leads. This process must stop before it writes, signs or sends anything more.
    #[error("this replica no longer leads: its term is {ours}, the newest is {newest}")]
    Fenced { ours: u64, newest: u64 },
    /// A bug, such as a value that no column can hold, or a database that was replaced by an older copy.
    #[error("the store refused a batch: {0}")]
    Broken(String),
}

/// Everything that a leader needs to start its node, as of the last commit.
#[derive(Debug, Default)]
pub struct Loaded {
    /// The encoded `ChannelManager`; absent before the first commit of a new node.
    pub manager: Option<Vec<u8>>,
    pub monitors: Vec<LoadedMonitor>,
    /// Everything written with [`KvWrite`](crate::KvWrite).
    pub kv: HashMap<KvKey, Vec<u8>>,
    /// Deposits that may still change.
    pub deposits: Vec<Deposit>,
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
