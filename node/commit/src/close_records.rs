//! Records of cooperative closes, which LDK forgets as soon as it has the closing transaction.
//!
//! Once both sides have signed, LDK removes the channel. Until the transaction confirms,
//! - a restart makes LDK broadcast the latest commitment, because a monitor without a channel looks like a lost channel;
//! - a peer that missed our last `closing_signed` reconnects, learns that we do not know the channel, and force-closes;
//! - only the broadcaster knows the closing transaction.
//!
//! So the transaction is committed together with the channel's removal, and broadcast again at every start. The peers'
//! gate and the `close_watch` ask these records which channels are closing cooperatively. Channels that were closing
//! when a replica stopped are recorded here as well, and closed again.

use std::collections::{BTreeMap, HashMap, btree_map};

use bitcoin::{OutPoint, Sequence, Transaction, absolute::LockTime, consensus};
use holdfast_model::{KvKey, KvWrite};
use lightning::ln::types::ChannelId;
use parking_lot::{Mutex, MutexGuard};

/// The namespace of signed closing transactions.
const SIGNED: &str = "closing";
/// The namespace of closes that have begun, with the fee rate that the operator chose.
const BEGUN: &str = "closing-begun";

#[derive(Debug, thiserror::Error)]
#[error("the record of the close of channel {channel} does not parse")]
pub struct CloseRecordError {
    channel: String,
}

/// The channels that are closing cooperatively.
#[derive(Default)]
pub struct CloseRecords {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    fundings: HashMap<OutPoint, ChannelId>,
    /// The channels whose closing transaction has both signatures.
    signed: BTreeMap<ChannelId, Transaction>,
    /// The channels that must be closed again after a restart, with the fee rate that the operator chose.
    begun: BTreeMap<ChannelId, Option<u32>>,
}

impl CloseRecords {
    pub fn load(kv: &HashMap<KvKey, Vec<u8>>) -> Result<Self, CloseRecordError> {
        let mut inner = Inner::default();
        for (key, value) in kv {
            let unreadable = || CloseRecordError { channel: key.key.clone() };
            let id = || hex::decode(&key.key).ok()?.try_into().ok().map(ChannelId);
            match key.primary.as_str() {
                SIGNED => {
                    let tx = consensus::deserialize(value).map_err(|_| unreadable())?;
                    inner.signed.insert(id().ok_or_else(unreadable)?, tx);
                }
                BEGUN => {
                    let feerate = match value.as_slice() {
                        [] => None,
                        rate => Some(u32::from_be_bytes(rate.try_into().map_err(|_| unreadable())?)),
                    };
                    inner.begun.insert(id().ok_or_else(unreadable)?, feerate);
                }
                _ => {}
            }
        }
        Ok(Self { inner: Mutex::new(inner) })
    }

    /// Whether the channel must be closed again after a restart.
    pub fn has_begun(&self, channel_id: &ChannelId) -> bool {
        self.inner().begun.contains_key(channel_id)
    }

    /// The fee rate that the operator chose for the close, in satoshi per 1000 weight units.
    pub fn feerate(&self, channel_id: &ChannelId) -> Option<u32> {
        self.inner().begun.get(channel_id).copied().flatten()
    }

    /// Records that a close has begun. Returns the write to commit, if the close is new.
    pub(crate) fn begin(&self, channel_id: ChannelId, feerate: Option<u32>) -> Option<KvWrite> {
        match self.inner().begun.entry(channel_id) {
            btree_map::Entry::Vacant(entry) => entry.insert(feerate),
            btree_map::Entry::Occupied(_) => return None,
        };
        let value = feerate.map(|rate| rate.to_be_bytes().to_vec()).unwrap_or_default();
        Some(KvWrite::Put { key: kv_key(BEGUN, channel_id), value })
    }

    /// Whether the closing transaction has both signatures.
    pub fn is_signed(&self, channel_id: &ChannelId) -> bool {
        self.inner().signed.contains_key(channel_id)
    }

    /// The closing transactions that have both signatures.
    pub fn transactions(&self) -> Vec<Transaction> {
        self.inner().signed.values().cloned().collect()
    }

    /// The same, with their channels.
    pub fn signed(&self) -> BTreeMap<ChannelId, Transaction> {
        self.inner().signed.clone()
    }

    /// Notes that `funding` is the channel's funding output.
    pub fn watch(&self, channel_id: ChannelId, funding: OutPoint) {
        self.inner().fundings.insert(funding, channel_id);
    }

    /// Records `tx` if it closes one of our channels cooperatively. Returns the write to commit, if the transaction is
    /// new.
    pub fn record(&self, tx: &Transaction) -> Option<KvWrite> {
        let funding = closes(tx)?;
        let mut inner = self.inner();
        let channel_id = *inner.fundings.get(&funding)?;
        let known = inner.signed.insert(channel_id, tx.clone());
        let value = || consensus::serialize(tx);
        (known.as_ref() != Some(tx)).then(|| KvWrite::Put { key: kv_key(SIGNED, channel_id), value: value() })
    }

    /// Drops the records of a channel that is resolved for good. Returns the writes to commit.
    pub fn forget(&self, channel_id: ChannelId) -> impl Iterator<Item = KvWrite> + use<> {
        let mut inner = self.inner();
        inner.fundings.retain(|_, id| *id != channel_id);
        let signed = inner.signed.remove(&channel_id).map(|_| SIGNED);
        let begun = inner.begun.remove(&channel_id).map(|_| BEGUN);
        signed.into_iter().chain(begun).map(move |space| KvWrite::Remove { key: kv_key(space, channel_id) })
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

fn kv_key(space: &str, channel_id: ChannelId) -> KvKey {
    KvKey { primary: space.to_owned(), secondary: String::new(), key: hex::encode(channel_id.0) }
}

/// The funding output that a cooperative closing transaction (BOLT 3) spends. Commitments differ: they hide their number
/// in locktime and sequence.
fn closes(tx: &Transaction) -> Option<OutPoint> {
    let [input] = tx.input.as_slice() else { return None };
    let plain = tx.lock_time == LockTime::ZERO && input.sequence == Sequence::MAX && input.witness.len() == 4;
    plain.then_some(input.previous_output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_close_that_has_begun_is_known_until_it_is_forgotten() {
        let (records, id, other) = (CloseRecords::default(), ChannelId([7; 32]), ChannelId([8; 32]));
        let writes = [records.begin(id, Some(2500)), records.begin(other, None)].map(Option::unwrap);
        assert!(records.begin(id, None).is_none());
        let rows = writes.into_iter().map(|write| match write {
            KvWrite::Put { key, value } => (key, value),
            KvWrite::Remove { .. } => panic!("{write:?}"),
        });
        let loaded = CloseRecords::load(&rows.collect()).unwrap();
        assert!(loaded.has_begun(&id) && loaded.has_begun(&other) && !loaded.is_signed(&id));
        assert_eq!([loaded.feerate(&id), loaded.feerate(&other)], [Some(2500), None]);
        assert_eq!(loaded.forget(id).count(), 1);
        assert!(!loaded.has_begun(&id) && loaded.has_begun(&other));
    }
}
