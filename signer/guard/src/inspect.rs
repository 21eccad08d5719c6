//! Verifies a store without changing it, even while signers use it.

use std::sync::Arc;

use holdfast_signer_rules::{channel::Point, node::NodeState};
use zeroize::Zeroizing;

use super::{
    archive,
    fingerprint::Fingerprint,
    journal::{self, JournalSummary},
    records::{Record, channel_count},
    seal::{Mac, Sealer, claimed},
    store::{GuardStore, Name, StoreError},
    writer::{News, compare},
};

/// A summary of a verified store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    pub channels: usize,
    pub newest_term: u64,
    /// Why signers must not use the store, although it is sound.
    pub gone: Option<String>,
    pub journal: JournalSummary,
}

/// Verifies every record, that none is old or missing, the archive, and the whole journal.
pub fn inspect(store: &dyn GuardStore, key: &Zeroizing<[u8; 32]>) -> Result<Inspection, StoreError> {
    let sealer = Sealer::new(key)?;
    let Some(snapshot) = Snapshot::read(store, &sealer)? else { return Ok(Inspection::default()) };
    archive::verify(store, &sealer, &archive::sections(&snapshot.node, &snapshot.records))?;
    Ok(Inspection {
        channels: channel_count(&snapshot.records),
        newest_term: snapshot.node.term.newest,
        gone: snapshot.node.gone(),
        journal: journal::read(store, &sealer, 0, |_| ())?,
    })
}

/// Verifies every record, and that none is old or missing. Returns the record of the node, or `None` if the store is
/// empty.
pub fn verified_node(store: &dyn GuardStore, key: &Zeroizing<[u8; 32]>) -> Result<Option<Arc<NodeState>>, StoreError> {
    Ok(Snapshot::read(store, &Sealer::new(key)?)?.map(|snapshot| snapshot.node))
}

/// The node id in a store, or `None` if the store is empty. Only [`verified_node`] proves it, with a key of that node.
pub fn claimed_node(store: &dyn GuardStore) -> Result<Option<Point>, StoreError> {
    let records = store.read(0)?.records;
    let Some((_, sealed)) = records.iter().find(|(name, _)| *name == Name::Node) else { return Ok(None) };
    match claimed::<NodeState>(sealed) {
        Some(node) => Ok(Some(node.node_id)),
        None => Err(StoreError::Damaged("node: cannot be read".into())),
    }
}

/// All records of a store as of one commit, verified.
pub(super) struct Snapshot {
    /// The newest commit, and the MAC of its page.
    pub(super) head: (u64, Mac),
    pub(super) node: Arc<NodeState>,
    /// Includes the node's.
    pub(super) records: Vec<Record>,
    pub(super) fingerprint: Fingerprint,
}

impl Snapshot {
    /// Returns `None` if the store is empty.
    pub(super) fn read(store: &dyn GuardStore, sealer: &Sealer) -> Result<Option<Self>, StoreError> {
        let changes = store.read(0)?;
        if changes.newest.is_none() {
            return Ok(None);
        }
        let mut fingerprint = Fingerprint::default();
        let (head, records) = match compare(sealer, &(0, Mac::default()), &mut fingerprint, changes)? {
            News::Changed { head, records } => (head, records),
            News::Nothing => return Ok(None),
            News::Damaged(why) => return Err(StoreError::Damaged(why)),
        };
        let node = records.iter().find_map(|record| match record {
            Record::Node(node) => Some(Arc::clone(node)),
            _ => None,
        });
        let node = node.ok_or_else(|| StoreError::Damaged("node: is missing, although there are commits".into()))?;
        Ok(Some(Self { head, node, records, fingerprint }))
    }
}
