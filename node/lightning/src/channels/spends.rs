//! Keeps the transactions that spend channel outputs, until no reorganisation can undo them.
//!
//! LDK considers a transaction final after six confirmations. After a deeper reorganisation, it neither broadcasts the
//! transaction again nor finds our outputs once it is mined again, so outputs with a contest delay would never be
//! swept. So the node keeps these transactions, broadcasts those that a reorganisation removed until they are mined
//! again, and then asks the monitors for our outputs.
//!
//! A commitment also stays until [a recovery](super::recovery) has examined it, because it may be newer than its monitor.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use bitcoin::{OutPoint, ScriptBuf, Transaction, Txid, block::Header, consensus};
use holdfast_commit::kv::BufferedKv;
use holdfast_encoding::is_commitment;
use holdfast_model::KvKey;
use lightning::{
    chain::{BestBlock, Listen, transaction::TransactionData},
    ln::types::ChannelId,
    sign::SpendableOutputDescriptor,
};
use parking_lot::{Mutex, MutexGuard};

use crate::ldk::ChainMonitor;

const NAMESPACE: &str = "settling";

/// A transaction is forgotten after this many blocks: a day. After a reorganisation, the longest contest delay that the
/// signer allows is added, because the last output is found only then.
const FINAL_AFTER: u32 = 144;
const CONTEST_DELAY: u32 = 2016;

#[derive(Debug, thiserror::Error)]
#[error("the record of the transaction {0} of a closed channel does not parse")]
pub struct SpendError(String);

/// The recorded transactions. The key-value store has a copy.
pub struct ChannelSpends {
    kv: Arc<BufferedKv>,
    records: Mutex<BTreeMap<Txid, Record>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Record {
    /// `None` while it is unconfirmed.
    height: Option<u32>,
    /// Its position in its block. Parents come before children.
    place: u32,
    /// Whether a reorganisation ever removed it from the chain.
    reorganised: bool,
    /// It is not stored, so each leader examines the recent commitments again.
    is_examined: bool,
    tx: Transaction,
}

impl ChannelSpends {
    pub fn load(loaded: &HashMap<KvKey, Vec<u8>>, kv: Arc<BufferedKv>) -> Result<Self, SpendError> {
        let records = loaded.iter().filter(|(key, _)| key.primary == NAMESPACE).map(|(key, bytes)| {
            let record = Record::decode(bytes).ok_or_else(|| SpendError(key.key.clone()))?;
            Ok((record.tx.compute_txid(), record))
        });
        Ok(Self { kv, records: Mutex::new(records.collect::<Result<_, _>>()?) })
    }

    /// Records the transactions of a block that spend any of `watched`.
    pub fn block_connected<'a>(
        &self,
        txdata: impl IntoIterator<Item = &'a Transaction>,
        height: u32,
        watched: &HashSet<OutPoint>,
    ) {
        let mut records = self.records();
        for (place, tx) in (0..).zip(txdata) {
            let spent: HashSet<OutPoint> = tx.input.iter().map(|input| input.previous_output).collect();
            // A transaction that conflicts with this one can never confirm.
            let txid = tx.compute_txid();
            let conflicts = |record: &Record| {
                record.height.is_none() && record.tx.input.iter().any(|input| spent.contains(&input.previous_output))
            };
            let gone: Vec<Txid> =
                records.iter().filter(|(id, record)| **id != txid && conflicts(record)).map(|(id, _)| *id).collect();
            for id in gone {
                records.remove(&id);
                self.forget(&id);
            }
            let known = records.get(&txid);
            if known.is_none() && watched.is_disjoint(&spent) {
                continue;
            }
            let reorganised = known.is_some_and(|record| record.reorganised);
            let is_examined = known.is_some_and(|record| record.is_examined);
            let record = Record { height: Some(height), place, reorganised, is_examined, tx: tx.clone() };
            if known != Some(&record) {
                self.write(&txid, &record);
                records.insert(txid, record);
            }
        }
        records.retain(|txid, record| {
            let depth = FINAL_AFTER + if record.reorganised { CONTEST_DELAY } else { 0 };
            let is_recent = record.height.is_none_or(|confirmed| height < confirmed.saturating_add(depth));
            let keep = is_recent || record.awaits_examination();
            if !keep {
                self.forget(txid);
            }
            keep
        });
    }

    /// Marks the transactions above height `fork` as unconfirmed.
    pub fn blocks_disconnected(&self, fork: u32) {
        for (txid, record) in self.records().iter_mut().filter(|(_, record)| record.height.is_some_and(|h| h > fork)) {
            (record.height, record.reorganised) = (None, true);
            self.write(txid, record);
        }
    }

    /// The transactions that a block has.
    pub fn confirmed(&self) -> Vec<Transaction> {
        self.records().values().filter(|record| record.height.is_some()).map(|record| record.tx.clone()).collect()
    }

    /// The commitments in blocks that no recovery has examined yet, with their heights.
    pub(crate) fn unexamined(&self) -> Vec<(Transaction, u32)> {
        let records = self.records();
        let waiting = records.values().filter(|record| record.awaits_examination());
        waiting.filter_map(|record| Some((record.tx.clone(), record.height?))).collect()
    }

    pub(crate) fn set_examined(&self, txid: Txid, is_examined: bool) {
        if let Some(record) = self.records().get_mut(&txid) {
            record.is_examined = is_examined;
        }
    }

    /// Shows each transaction that a block has, with that block's height.
    pub fn each_confirmed(&self, mut see: impl FnMut(&Transaction, Option<u32>)) {
        let records = self.records();
        records.values().filter(|record| record.height.is_some()).for_each(|record| see(&record.tx, record.height));
    }

    /// The transactions that a reorganisation removed and that are not mined again yet, parents first.
    pub fn unconfirmed(&self) -> Vec<Transaction> {
        let records = self.records();
        let mut waiting: Vec<&Record> = records.values().filter(|record| record.height.is_none()).collect();
        waiting.sort_by_key(|record| record.place);
        // Positions in different blocks cannot be compared, so a parent is recognised by its child.
        let mut ordered: Vec<Transaction> = Vec::with_capacity(waiting.len());
        let mut left: Vec<Transaction> = waiting.into_iter().map(|record| record.tx.clone()).collect();
        while !left.is_empty() {
            let ids: HashSet<Txid> = left.iter().map(Transaction::compute_txid).collect();
            let is_child = |tx: &Transaction| tx.input.iter().any(|input| ids.contains(&input.previous_output.txid));
            let (children, free): (Vec<_>, Vec<_>) = left.into_iter().partition(is_child);
            ordered.extend(free);
            left = children;
        }
        ordered
    }

    /// Our outputs of transactions that were mined again after a reorganisation, if they can be swept by now.
    pub fn found_again(&self, monitors: &ChainMonitor) -> Vec<(ChannelId, Vec<SpendableOutputDescriptor>)> {
        let back: Vec<(Transaction, u32)> = {
            let records = self.records();
            let back = records.values().filter(|record| record.reorganised);
            back.filter_map(|record| Some((record.tx.clone(), record.height?))).collect()
        };
        if back.is_empty() {
            return Vec::new();
        }
        let mut found = Vec::new();
        for id in monitors.list_monitors() {
            let Ok(monitor) = monitors.get_monitor(id) else { continue };
            let outputs: Vec<_> =
                back.iter().flat_map(|(tx, height)| monitor.get_spendable_outputs(tx, *height)).collect();
            if !outputs.is_empty() {
                found.push((id, outputs));
            }
        }
        found
    }

    fn write(&self, txid: &Txid, record: &Record) {
        self.kv.put(NAMESPACE, &txid.to_string(), record.encode());
    }

    fn forget(&self, txid: &Txid) {
        self.kv.delete(NAMESPACE, &txid.to_string());
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<Txid, Record>> {
        self.records.lock()
    }
}

/// The outputs that the monitors watch: those of funding transactions, commitments and HTLCs.
pub fn watched(monitors: &ChainMonitor) -> HashSet<OutPoint> {
    let of_monitor =
        |id| monitors.get_monitor(id).map(|monitor| outpoints(monitor.get_outputs_to_watch())).unwrap_or_default();
    monitors.list_monitors().into_iter().flat_map(of_monitor).collect()
}

/// Flattens a monitor's list of watched outputs.
pub fn outpoints(watched: Vec<(Txid, Vec<(u32, ScriptBuf)>)>) -> Vec<OutPoint> {
    let of_tx = |(txid, outputs): (Txid, Vec<(u32, ScriptBuf)>)| {
        outputs.into_iter().map(move |(vout, _)| OutPoint { txid, vout })
    };
    watched.into_iter().flat_map(of_tx).collect()
}

/// Follows the chain to its tip at the start. The monitors' lists of watched outputs are from before, so this also
/// watches the outputs of each transaction that it records.
pub struct SpendsListener {
    spends: Arc<ChannelSpends>,
    watched: Mutex<HashSet<OutPoint>>,
}

impl SpendsListener {
    pub fn new(spends: Arc<ChannelSpends>, watched: impl IntoIterator<Item = OutPoint>) -> Self {
        Self { spends, watched: Mutex::new(watched.into_iter().collect()) }
    }
}

impl Listen for SpendsListener {
    fn filtered_block_connected(&self, _: &Header, txdata: &TransactionData, height: u32) {
        let mut watched = self.watched.lock();
        for (_, tx) in txdata {
            if tx.input.iter().any(|input| watched.contains(&input.previous_output)) {
                let txid = tx.compute_txid();
                watched.extend((0..tx.output.len() as u32).map(|vout| OutPoint { txid, vout }));
            }
        }
        self.spends.block_connected(txdata.iter().map(|(_, tx)| *tx), height, &watched);
    }

    fn blocks_disconnected(&self, fork: BestBlock) {
        self.spends.blocks_disconnected(fork.height);
    }
}

impl Record {
    fn awaits_examination(&self) -> bool {
        !self.is_examined && is_commitment(&self.tx)
    }

    fn encode(&self) -> Vec<u8> {
        let height = self.height.unwrap_or(u32::MAX);
        [
            &[self.reorganised.into()][..],
            &height.to_be_bytes(),
            &self.place.to_be_bytes(),
            &consensus::serialize(&self.tx),
        ]
        .concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (reorganised, rest) = bytes.split_first()?;
        let (height, rest) = rest.split_first_chunk()?;
        let (place, tx) = rest.split_first_chunk()?;
        let height = u32::from_be_bytes(*height);
        Some(Self {
            height: (height != u32::MAX).then_some(height),
            place: u32::from_be_bytes(*place),
            reorganised: *reorganised == 1,
            is_examined: false,
            tx: consensus::deserialize(tx).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{Amount, Sequence, TxIn, TxOut, absolute::LockTime, hashes::Hash, transaction::Version};

    use super::*;

    fn spend(of: OutPoint, salt: u32) -> Transaction {
        Transaction {
            version: Version::TWO,
            lock_time: LockTime::from_consensus(salt),
            input: vec![TxIn { previous_output: of, ..Default::default() }],
            output: vec![TxOut { value: Amount::from_sat(1000), script_pubkey: ScriptBuf::new() }],
        }
    }

    fn output(of: &Transaction) -> OutPoint {
        OutPoint { txid: of.compute_txid(), vout: 0 }
    }

    fn reloaded(spends: &ChannelSpends) -> ChannelSpends {
        let records = spends.records().clone();
        let key = |txid: &Txid| KvKey { primary: NAMESPACE.into(), secondary: String::new(), key: txid.to_string() };
        let kv = records.iter().map(|(txid, record)| (key(txid), record.encode())).collect();
        let again = ChannelSpends::load(&kv, spends.kv.clone()).unwrap();
        assert_eq!(*again.records(), records);
        again
    }

    #[test]
    fn reorganised_transactions_are_broadcast_again_in_order_until_they_confirm_or_never_can() {
        let funding = OutPoint { txid: Txid::from_byte_array([7; 32]), vout: 1 };
        let commitment = spend(funding, 1);
        let htlc = spend(output(&commitment), 2);
        let stranger = spend(OutPoint { txid: Txid::from_byte_array([8; 32]), vout: 0 }, 3);
        let watched = HashSet::from([funding, output(&commitment)]);
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let spends = ChannelSpends::load(&HashMap::new(), kv).unwrap();
        spends.block_connected([&stranger, &commitment], 10, &watched);
        spends.block_connected([&htlc], 11, &watched);
        assert!(spends.unconfirmed().is_empty());

        spends.blocks_disconnected(10);
        assert_eq!(spends.unconfirmed(), std::slice::from_ref(&htlc));
        spends.blocks_disconnected(9);
        let spends = reloaded(&spends);
        assert_eq!(spends.unconfirmed(), [commitment.clone(), htlc.clone()]);
        spends.block_connected([&commitment], 10, &watched);
        let other = spend(output(&commitment), 4);
        spends.block_connected([&other], 11, &watched);
        assert!(spends.unconfirmed().is_empty(), "the HTLC was taken by another transaction");
        let spends = reloaded(&spends);
        spends.block_connected([], 11 + FINAL_AFTER, &watched);
        assert_eq!(spends.records().len(), 1, "reorganised transactions are kept longer");
        spends.block_connected([], 10 + FINAL_AFTER + CONTEST_DELAY, &watched);
        assert!(spends.records().is_empty());
    }

    #[test]
    fn p6_a_commitment_outlasts_any_number_of_blocks_until_it_is_examined() {
        let funding = OutPoint { txid: Txid::from_byte_array([7; 32]), vout: 1 };
        let mut commitment = spend(funding, 0x2000_0001);
        commitment.input[0].sequence = Sequence(0x8000_0001);
        let spends = ChannelSpends::load(&HashMap::new(), Arc::new(BufferedKv::new(Arc::default(), []))).unwrap();
        spends.block_connected([&commitment], 10, &[funding].into());
        spends.block_connected([], 10 + FINAL_AFTER, &HashSet::new());
        let spends = reloaded(&spends);
        assert_eq!(spends.unexamined(), [(commitment.clone(), 10)]);
        spends.set_examined(commitment.compute_txid(), true);
        spends.block_connected([], 11 + FINAL_AFTER, &HashSet::new());
        assert!(spends.records().is_empty());
    }
}
