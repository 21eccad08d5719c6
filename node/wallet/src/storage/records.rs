//! The wallet's records in the database: one for each block, transaction and promised coin, and one for the addresses. A
//! commit writes only the records that changed, however large the wallet is.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use bdk_wallet::{ChangeSet, chain::Merge};
use bitcoin::Txid;
use holdfast_model::KvKey;
use lightning::util::persist::KVStoreSync;

pub(crate) const NAMESPACE: &str = "wallet";
/// The record that every wallet has: the descriptors, and how many addresses were given out.
const ADDRESSES: &str = "addresses";
/// Up to schema 9, this record contained the whole wallet, and others the later changes.
const OLD_BASE: &str = "base";

/// How many blocks of the wallet's chain to keep. Deeper ones matter only if they contain one of its transactions.
pub(crate) const BLOCKS_KEPT: u32 = 2016;

/// The commit buffer. Reading and writing neither fail nor block.
pub type Kv = dyn KVStoreSync + Send + Sync;

#[derive(Default)]
pub struct Records {
    /// A wallet in the old format, and the keys of its records. The first change replaces them.
    old: Option<(ChangeSet, Vec<String>)>,
}

#[derive(Debug, thiserror::Error)]
pub enum RecordsError {
    #[error("the wallet's record `{key}` is malformed: {error}")]
    Parse { key: String, error: serde_json::Error },
    #[error("the wallet's record of descriptors is missing, although its other records exist")]
    NoAddresses,
}

impl Records {
    /// Reads the records of earlier leaders; `None` for a new node.
    pub fn load<'a>(
        kv: impl IntoIterator<Item = (&'a KvKey, &'a Vec<u8>)>,
    ) -> Result<Option<(Self, ChangeSet)>, RecordsError> {
        // Sorted, because the changes of the old format are numbered and follow the base.
        let records: BTreeMap<&str, &[u8]> = kv
            .into_iter()
            .filter(|(key, _)| key.primary == NAMESPACE && key.secondary.is_empty())
            .map(|(key, value)| (key.key.as_str(), value.as_slice()))
            .collect();
        if records.is_empty() {
            return Ok(None);
        }
        let is_old = records.contains_key(OLD_BASE);
        if !is_old && !records.contains_key(ADDRESSES) {
            return Err(RecordsError::NoAddresses);
        }
        let mut whole = ChangeSet::default();
        for (key, bytes) in &records {
            let part = serde_json::from_slice::<ChangeSet>(bytes);
            whole.merge(part.map_err(|error| RecordsError::Parse { key: (*key).to_owned(), error })?);
        }
        let old = is_old.then(|| (whole.clone(), records.into_keys().map(str::to_owned).collect()));
        Ok(Some((Self { old }, whole)))
    }

    pub fn is_old(&self) -> bool {
        self.old.is_some()
    }

    /// Writes the records that a change affects.
    pub fn write(&mut self, kv: &Kv, mut change: ChangeSet) {
        if let Some((mut whole, keys)) = self.old.take() {
            keys.iter().for_each(|key| remove(kv, key));
            whole.merge(change);
            change = whole;
        }
        let heights: Vec<u32> = change.local_chain.blocks.keys().copied().collect();
        for (key, part) in split(change) {
            let mut record = read(kv, &key);
            record.merge(part);
            // Disconnected blocks and free coins need no record.
            record.local_chain.blocks.retain(|_, hash| hash.is_some());
            record.locked_outpoints.outpoints.retain(|_, is_locked| *is_locked);
            if record.is_empty() { remove(kv, &key) } else { put(kv, &key, &record) }
        }
        for deep in heights.into_iter().filter_map(|height| height.checked_sub(BLOCKS_KEPT)).filter(|deep| *deep > 0) {
            let key = block_key(deep);
            if read(kv, &key).tx_graph.anchors.is_empty() {
                remove(kv, &key);
            }
        }
    }
}

/// Removes the records of these transactions, and their entries in the blocks at `heights`. The chain is at `tip`.
pub(crate) fn remove_transactions(kv: &Kv, txids: &HashSet<Txid>, heights: BTreeSet<u32>, tip: u32) {
    txids.iter().for_each(|txid| remove(kv, &tx_key(*txid)));
    for height in heights {
        let key = block_key(height);
        let mut record = read(kv, &key);
        record.tx_graph.anchors.retain(|(_, txid)| !txids.contains(txid));
        let is_needless = record.tx_graph.anchors.is_empty() && is_pruned(height, tip);
        if is_needless || record.is_empty() { remove(kv, &key) } else { put(kv, &key, &record) }
    }
}

/// Whether the wallet keeps the block at this height only for the sake of its transactions.
pub(crate) fn is_pruned(height: u32, tip: u32) -> bool {
    height > 0 && height + BLOCKS_KEPT <= tip
}

/// Splits a change by record.
fn split(change: ChangeSet) -> BTreeMap<String, ChangeSet> {
    // Names every field, so that this does not compile if a new version of the library adds one.
    let ChangeSet { descriptor, change_descriptor, network, local_chain, tx_graph, indexer, locked_outpoints } = change;
    let addresses = ChangeSet { descriptor, change_descriptor, network, indexer, ..ChangeSet::default() };
    let mut parts: BTreeMap<String, ChangeSet> = BTreeMap::new();
    if !addresses.is_empty() {
        parts.insert(ADDRESSES.to_owned(), addresses);
    }
    for (height, hash) in local_chain.blocks {
        parts.entry(block_key(height)).or_default().local_chain.blocks.insert(height, hash);
    }
    for anchor in tx_graph.anchors {
        // Stored with its block, which is kept as long as it has a transaction of the wallet.
        parts.entry(block_key(anchor.0.block_id.height)).or_default().tx_graph.anchors.insert(anchor);
    }
    for tx in tx_graph.txs {
        parts.entry(tx_key(tx.compute_txid())).or_default().tx_graph.txs.insert(tx);
    }
    for (outpoint, output) in tx_graph.txouts {
        parts.entry(tx_key(outpoint.txid)).or_default().tx_graph.txouts.insert(outpoint, output);
    }
    for (txid, at) in tx_graph.first_seen {
        parts.entry(tx_key(txid)).or_default().tx_graph.first_seen.insert(txid, at);
    }
    for (txid, at) in tx_graph.last_seen {
        parts.entry(tx_key(txid)).or_default().tx_graph.last_seen.insert(txid, at);
    }
    for (txid, at) in tx_graph.last_evicted {
        parts.entry(tx_key(txid)).or_default().tx_graph.last_evicted.insert(txid, at);
    }
    for (coin, is_locked) in locked_outpoints.outpoints {
        parts.entry(format!("promised-{coin}")).or_default().locked_outpoints.outpoints.insert(coin, is_locked);
    }
    parts
}

fn tx_key(txid: Txid) -> String {
    format!("tx-{txid}")
}

fn block_key(height: u32) -> String {
    format!("block-{height}")
}

fn read(kv: &Kv, key: &str) -> ChangeSet {
    // Existing records were parsed by `load` or written here, so they are well-formed.
    kv.read(NAMESPACE, "", key).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

fn put(kv: &Kv, key: &str, value: &ChangeSet) {
    // Cannot fail: plain data with string keys.
    let bytes = serde_json::to_vec(value).expect("change sets encode");
    infallible(kv.write(NAMESPACE, "", key, bytes));
}

fn remove(kv: &Kv, key: &str) {
    infallible(kv.remove(NAMESPACE, "", key, false));
}

pub(crate) fn infallible(result: Result<(), lightning::io::Error>) {
    if let Err(error) = result {
        tracing::error!(%error, "the commit buffer refused a wallet record");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bdk_wallet::chain::{BlockId, ConfirmationBlockTime};
    use bitcoin::{BlockHash, OutPoint, Transaction, TxOut, absolute::LockTime, hashes::Hash, transaction::Version};

    use super::*;
    use crate::tests::Memory;

    fn block(height: u32) -> ChangeSet {
        let mut change = ChangeSet::default();
        change.local_chain.blocks.insert(height, Some(BlockHash::from_byte_array([height as u8; 32])));
        change
    }

    /// A block with one of the wallet's transactions.
    fn mined(height: u32) -> ChangeSet {
        let mut change = block(height);
        let output = TxOut { value: bitcoin::Amount::ONE_SAT, script_pubkey: vec![0; 34].into() };
        let lock_time = LockTime::from_consensus(height);
        let tx = Transaction { version: Version::TWO, lock_time, input: vec![], output: vec![output] };
        let block_id = BlockId { height, hash: BlockHash::from_byte_array([height as u8; 32]) };
        let anchor = ConfirmationBlockTime { block_id, confirmation_time: 0 };
        change.tx_graph.anchors.insert((anchor, tx.compute_txid()));
        change.tx_graph.last_seen.insert(tx.compute_txid(), 7);
        change.tx_graph.txs.insert(Arc::new(tx));
        change
    }

    fn promise(height: u32, is_locked: bool) -> ChangeSet {
        let mut change = ChangeSet::default();
        let txid = mined(height).tx_graph.txs.first().unwrap().compute_txid();
        change.locked_outpoints.outpoints.insert(OutPoint { txid, vout: 0 }, is_locked);
        change
    }

    fn new_node() -> ChangeSet {
        ChangeSet { network: Some(bitcoin::Network::Regtest), ..block(0) }
    }

    fn load(kv: &Memory) -> (Records, ChangeSet) {
        Records::load(&*kv.0.lock().unwrap()).unwrap().unwrap()
    }

    #[test]
    fn what_was_recorded_is_loaded() {
        let (kv, mut records, mut whole) = (Memory::default(), Records::default(), ChangeSet::default());
        let mut disconnected = ChangeSet::default();
        disconnected.local_chain.blocks.extend([(3, None), (4, None)]);
        let changes = [new_node(), block(1), mined(2), promise(2, true), mined(3), promise(3, true), mined(4)];
        for change in changes.into_iter().chain([promise(3, false), disconnected, block(3)]) {
            whole.merge(change.clone());
            whole.local_chain.blocks.retain(|_, hash| hash.is_some());
            whole.locked_outpoints.outpoints.retain(|_, is_locked| *is_locked);
            records.write(&kv, change);
            let loaded = load(&kv);
            assert_eq!(loaded.1, whole);
            records = loaded.0;
        }
    }

    #[test]
    fn a_change_costs_as_little_in_a_large_wallet_as_in_a_small_one() {
        let (kv, mut records) = (Memory::default(), Records::default());
        records.write(&kv, new_node());
        for height in 1..1000 {
            records.write(&kv, mined(height));
        }
        for height in 1000..1200 {
            for change in [block(height), mined(height), promise(height, true), promise(height, false)] {
                let before = kv.written();
                records.write(&kv, change);
                let cost = kv.written() - before;
                assert!(cost < 2000, "{cost} bytes at {height}");
            }
        }
    }

    #[test]
    fn a_wallet_in_the_old_format_is_read_and_replaced() {
        let (kv, mut whole) = (Memory::default(), new_node());
        put(&kv, OLD_BASE, &whole);
        for (number, change) in [mined(1), promise(1, true), block(2)].into_iter().enumerate() {
            put(&kv, &format!("change-{number:016x}"), &change);
            whole.merge(change);
        }
        let (mut records, loaded) = load(&kv);
        assert_eq!(loaded, whole);
        records.write(&kv, mined(3));
        whole.merge(mined(3));
        assert_eq!(load(&kv).1, whole);
        let old = |key: &KvKey| key.key == OLD_BASE || key.key.starts_with("change-");
        assert!(!kv.0.lock().unwrap().keys().any(old));
    }

    #[test]
    fn p8_records_without_descriptors_are_no_new_wallet() {
        let (kv, mut records) = (Memory::default(), Records::default());
        records.write(&kv, new_node());
        records.write(&kv, block(1));
        kv.remove(NAMESPACE, "", ADDRESSES, false).unwrap();
        assert!(matches!(Records::load(&*kv.0.lock().unwrap()), Err(RecordsError::NoAddresses)));
    }

    #[test]
    fn the_first_the_recent_and_the_needed_blocks_are_kept() {
        let (kv, mut records) = (Memory::default(), Records::default());
        records.write(&kv, new_node());
        for height in 1..3000 {
            records.write(&kv, if height == 5 { mined(height) } else { block(height) });
        }
        let kept: Vec<u32> = load(&kv).1.local_chain.blocks.into_keys().collect();
        assert_eq!(kept[..3], [0, 5, 3000 - BLOCKS_KEPT]);
        assert_eq!(kept.last(), Some(&2999));
    }
}
