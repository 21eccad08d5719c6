//! The trait of all stores. A store keeps one history of commits, and the newest version of each record. Of the bytes,
//! it reads only numbers, and the MACs that link the pages.

use std::{fmt, ops::ControlFlow, time::Duration};

use holdfast_proto::error::Error;
use holdfast_signer_rules::archive::Link;

use super::archive::link_of;

/// A durable history. Several signers may write to one store: the first commit after `commit.after` wins, and the
/// others have to read it and decide again. Every call may block.
pub trait GuardStore: Send + Sync {
    /// The newest commit, and every record that changed after commit `since`, as of one moment. 0 returns all records.
    fn read(&self, since: u64) -> Result<Changes, StoreError>;

    /// Adds `commit` if `commit.after` is the newest, and returns whether it did. All of it is durable then. After an
    /// error, it may or may not have been added, so append the same commit again.
    ///
    /// In a store that was restored, another commit may have the number `commit.after`. So the page must also contain
    /// the MAC of the newest one, unless it skips numbers.
    fn append(&self, commit: &Commit) -> Result<bool, StoreError>;

    /// The journal's pages after commit `since`, oldest first, at most `limit`. Fewer if they are large.
    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError>;

    /// Whether other signers may use the store at the same time.
    fn is_shared(&self) -> bool;

    /// Makes the commits of other signers wait until the result is dropped, or the lease ends. Safety never depends on it.
    fn lock_out_others(&self, _lease: Duration) -> Result<Box<dyn Send>, StoreError> {
        Ok(Box::new(()))
    }

    /// Without one, all records stay in memory.
    fn archive(&self) -> Option<&dyn Archive> {
        None
    }
}

/// Sealed batches of records that are seldom read, in sections. No commit waits for it. Every call may block.
pub trait Archive: Send + Sync {
    /// They are durable when this returns. A batch that is added twice may be read twice.
    fn add(&self, section: &[u8], batches: &[Vec<u8>]) -> Result<(), StoreError>;

    /// Calls `each` with the batches in any order, and holds only a few in memory.
    fn read(&self, section: &[u8], each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), StoreError>;

    /// Returns the batch with this link, which is the beginning of its MAC.
    fn find(&self, section: &[u8], link: Link) -> Result<Option<Vec<u8>>, StoreError> {
        let mut found = None;
        self.read(section, &mut |batch| {
            found = (link_of(batch) == link).then(|| batch.to_vec());
            if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }

    fn delete(&self, section: &[u8]) -> Result<(), StoreError>;
}

/// One read of the journal ends after about this much, because a replica chooses the size of the pages.
pub(super) const READ_BYTES: usize = 8 << 20;

/// A page of the journal: the number of its commit, and its sealed content.
pub type Page = (u64, Vec<u8>);

/// Everything that one commit changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The commit before; 0 if this is the first.
    pub after: u64,
    pub number: u64,
    pub page: Vec<u8>,
    pub records: Vec<(Name, Vec<u8>)>,
}

/// The answer to [`GuardStore::read`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Absent if the store is empty.
    pub newest: Option<Page>,
    /// The page of commit `since`, which shows whether this is still the same history.
    pub since: Option<Vec<u8>>,
    pub records: Vec<(Name, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Name {
    Node,
    /// By `channel_keys_id`.
    Channel([u8; 32]),
    /// One bucket of operators' orders.
    Orders(u16),
    /// The day, and its fees and fundings.
    Spending,
    /// The newest blocks.
    Chain,
    /// One page of the HTLCs in a channel's revoked commitments.
    Revoked([u8; 32], u64),
    /// One page of the orders that wait for approval. Only a node with a policy has these.
    Waiting(u16),
    /// The use of the purses. Versions before 0.6 do not know this name, and so stop using the guard.
    Purses,
    /// One record of grants.
    Grants(u8),
    /// One record of the lives of orders.
    Lives(u16),
    /// Today's use of the operators' caps and the policy's tiers.
    Totals,
    /// The list of one record's notes and lives that are in the archive.
    Catalog(u16),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("guard store: {0}")]
    Unavailable(String),
    #[error("guard record {0}")]
    Damaged(String),
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Unavailable(_) => Error::unavailable(error.to_string()),
            StoreError::Damaged(_) => Error::Internal(error.to_string()),
        }
    }
}

impl Name {
    /// The name as a store's key.
    pub fn key(&self) -> Vec<u8> {
        match self {
            Self::Node => b"node".to_vec(),
            Self::Channel(keys_id) => [b"channel/".as_slice(), keys_id].concat(),
            Self::Orders(bucket) => [b"orders/".as_slice(), &bucket.to_be_bytes()].concat(),
            Self::Waiting(page) => [b"waiting/".as_slice(), &page.to_be_bytes()].concat(),
            Self::Spending => b"spending".to_vec(),
            Self::Chain => b"chain".to_vec(),
            Self::Purses => b"purses".to_vec(),
            Self::Grants(record) => [b"grants/".as_slice(), &[*record]].concat(),
            Self::Lives(record) => [b"lives/".as_slice(), &record.to_be_bytes()].concat(),
            Self::Catalog(record) => [b"catalog/".as_slice(), &record.to_be_bytes()].concat(),
            Self::Totals => b"totals".to_vec(),
            Self::Revoked(keys_id, page) => [b"revoked/".as_slice(), keys_id, &page.to_be_bytes()].concat(),
        }
    }

    pub fn from_key(key: &[u8]) -> Result<Self, StoreError> {
        let channel = || key.strip_prefix(b"channel/")?.try_into().ok().map(Self::Channel);
        let orders = || Some(Self::Orders(u16::from_be_bytes(key.strip_prefix(b"orders/")?.try_into().ok()?)));
        let waiting = || Some(Self::Waiting(u16::from_be_bytes(key.strip_prefix(b"waiting/")?.try_into().ok()?)));
        let revoked = || {
            let (keys_id, page) = key.strip_prefix(b"revoked/")?.split_first_chunk()?;
            Some(Self::Revoked(*keys_id, u64::from_be_bytes(page.try_into().ok()?)))
        };
        match key {
            b"node" => Some(Self::Node),
            b"spending" => Some(Self::Spending),
            b"chain" => Some(Self::Chain),
            b"purses" => Some(Self::Purses),
            [prefix @ .., record] if prefix == b"grants/" => Some(Self::Grants(*record)),
            [prefix @ .., high, low] if prefix == b"lives/" => Some(Self::Lives(u16::from_be_bytes([*high, *low]))),
            [prefix @ .., high, low] if prefix == b"catalog/" => Some(Self::Catalog(u16::from_be_bytes([*high, *low]))),
            b"totals" => Some(Self::Totals),
            _ => channel().or_else(orders).or_else(revoked).or_else(waiting),
        }
        .ok_or_else(|| StoreError::Damaged(format!("{}: is not the name of a record", hex::encode(key))))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::Channel(keys_id) => write!(f, "channel/{}", hex::encode(keys_id)),
            Self::Orders(bucket) => write!(f, "orders/{bucket}"),
            Self::Waiting(page) => write!(f, "waiting/{page}"),
            Self::Spending => f.write_str("spending"),
            Self::Purses => f.write_str("purses"),
            Self::Grants(record) => write!(f, "grants/{record}"),
            Self::Lives(record) => write!(f, "lives/{record}"),
            Self::Catalog(record) => write!(f, "catalog/{record}"),
            Self::Totals => f.write_str("totals"),
            Self::Chain => f.write_str("chain"),
            Self::Revoked(keys_id, page) => write!(f, "revoked/{}/{page}", hex::encode(keys_id)),
        }
    }
}
