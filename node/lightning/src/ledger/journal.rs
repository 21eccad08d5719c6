//! Keeps the wallet's entries equal to its confirmed transactions.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bitcoin::{BlockHash, Transaction, Txid};
use holdfast_commit::kv::BufferedKv;
use holdfast_model::{Account, EntryDetails, EntryKind, KvKey, LedgerEntry};
use holdfast_wallet::{History, HistoryVersion, Mined, Wallet};
use lightning::chain::channelmonitor::ANTI_REORG_DELAY;
use serde::{Deserialize, Serialize};

use super::{
    decode, gain, read,
    transactions::{ChannelOutputs, entries},
    write,
};

/// The namespace of each [`Booked`], by txid.
pub const TRANSACTIONS: &str = "ledger-transactions";
const OPENING: (&str, &str) = ("ledger", "opening");
/// How many transactions one commit books. Payments wait for that commit.
const AT_ONCE: usize = 2000;

/// Finds the annotations for these confirmed transactions, by the reference of an entry: an output, or a txid.
pub type Annotate = dyn Fn(&[&Transaction]) -> HashMap<String, Annotation> + Send + Sync;

/// What the operator has said about an output or a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotation {
    pub idempotency_key: Option<String>,
    pub label: Option<String>,
}

pub struct Journal {
    kv: Arc<BufferedKv>,
    opening: Opening,
    booked: BTreeMap<Txid, Booked>,
    /// The wallet's history when all of it was booked, and the value of its coins then.
    seen: Option<(HistoryVersion, u64)>,
}

/// The records of the booked transactions, parsed. A standby keeps them current, because an old wallet has many.
#[derive(Default)]
pub struct WarmJournal(BTreeMap<Txid, Booked>);

impl WarmJournal {
    /// Takes the new value of any record. `None` if it was removed.
    pub fn follow(&mut self, key: &KvKey, value: Option<&[u8]>) {
        if key.primary == TRANSACTIONS
            && let Ok(txid) = key.key.parse()
        {
            match value.and_then(|bytes| decode(TRANSACTIONS, &key.key, bytes)) {
                Some(booked) => self.0.insert(txid, booked),
                None => self.0.remove(&txid),
            };
        }
    }
}

/// The transactions from before the ledger began, which are booked as one sum. A rescan may find more of them. A settled
/// one takes its share out of `sat`.
#[derive(Serialize, Deserialize)]
struct Opening {
    through_height: u32,
    sat: i64,
}

/// A transaction's entries, kept so that they can be reversed.
#[derive(Serialize, Deserialize)]
struct Booked {
    block: BlockHash,
    height: u32,
    change_sat: i64,
    /// Kind, from, to, amount and reference.
    entries: Vec<(i32, String, String, u64, String)>,
    /// By the references of the entries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, Annotation>,
}

/// What the journal has booked for a settled transaction. It is stored in that transaction's row.
#[derive(Serialize, Deserialize)]
pub struct Note(Share);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Share {
    /// This much of the opening balance, in satoshi.
    Opening(i64),
    Entries(Booked),
}

impl Journal {
    /// `tip` is the wallet's height.
    pub fn load(kv: Arc<BufferedKv>, WarmJournal(booked): WarmJournal, tip: u32) -> Self {
        let opening = read(&kv, OPENING.0, OPENING.1).unwrap_or_else(|| {
            // The newest blocks get entries of their own, because a reorganisation may still remove them.
            let opening = Opening { through_height: tip.saturating_sub(ANTI_REORG_DELAY), sat: 0 };
            write(&kv, OPENING.0, OPENING.1, &opening);
            opening
        });
        Self { kv, opening, booked, seen: None }
    }

    pub fn is_current(&self, wallet: &Wallet) -> bool {
        self.seen.is_some_and(|(version, _)| version == wallet.history_version())
    }

    /// The value of the wallet's confirmed coins. `None` while transactions wait to be booked.
    pub fn coins_sat(&self) -> Option<u64> {
        self.seen.map(|(_, sat)| sat)
    }

    pub fn has(&self, txid: &Txid) -> bool {
        self.booked.contains_key(txid)
    }

    /// Returns the entries that the wallet's history lacks, and records them as booked.
    pub fn follow(
        &mut self,
        wallet: &Wallet,
        channels: impl FnOnce() -> ChannelOutputs,
        annotate: &Annotate,
    ) -> Vec<LedgerEntry> {
        let mut all = Vec::new();
        // Payments wait meanwhile, so a usual block must not cost a walk through the whole history.
        let added = self.seen.and_then(|(version, _)| wallet.history_since(version));
        let added =
            added.filter(|added| added.transactions.iter().all(|mined| mined.height > self.opening.through_height));
        let History { transactions: new, coins_sat, version } =
            added.unwrap_or_else(|| self.correct(wallet.history(), &mut all));

        let missing: Vec<&Mined> = new.iter().filter(|mined| !self.has(&mined.txid)).collect();
        let channels = LazyCell::new(channels);
        let movements: Vec<_> =
            missing.iter().take(AT_ONCE).filter_map(|mined| Some((*mined, wallet.movement(mined.txid)?))).collect();
        let annotations = annotate(&Vec::from_iter(movements.iter().map(|(_, movement)| &*movement.tx)));
        for (mined, movement) in movements {
            let booked = Booked::new(mined, entries(&movement, &channels), &annotations);
            write(&self.kv, TRANSACTIONS, &mined.txid.to_string(), &booked);
            all.extend(booked.entries(mined.txid));
            self.booked.insert(mined.txid, booked);
        }
        self.seen = (missing.len() <= AT_ONCE).then_some((version, coins_sat));
        all
    }

    /// Forgets a transaction that leaves the wallet's history, so that its entries are not reversed. The journal must be
    /// [current](Self::is_current).
    pub fn settle(&mut self, mined: &Mined) -> Note {
        Note(match self.booked.remove(&mined.txid) {
            Some(booked) => {
                self.kv.delete(TRANSACTIONS, &mined.txid.to_string());
                Share::Entries(booked)
            }
            None => {
                self.add_to_opening(-mined.change_sat);
                Share::Opening(mined.change_sat)
            }
        })
    }

    /// Undoes [`Self::settle`], so that the transaction is not booked again.
    pub fn recall(&mut self, txid: Txid, Note(share): Note) {
        match share {
            Share::Opening(sat) => self.add_to_opening(sat),
            Share::Entries(booked) => {
                write(&self.kv, TRANSACTIONS, &txid.to_string(), &booked);
                self.booked.insert(txid, booked);
            }
        }
    }

    fn add_to_opening(&mut self, sat: i64) {
        self.opening.sat += sat;
        write(&self.kv, OPENING.0, OPENING.1, &self.opening);
    }

    /// Corrects the opening balance, and reverses what has changed or gone. Returns the history after the opening.
    fn correct(&mut self, history: History, all: &mut Vec<LedgerEntry>) -> History {
        let (old, new): (Vec<Mined>, Vec<Mined>) =
            history.transactions.into_iter().partition(|mined| mined.height <= self.opening.through_height);

        let old_sat: i64 = old.iter().map(|mined| mined.change_sat).sum();
        if let Some(entry) = gain(EntryKind::Opening, &Account::Wallet, (old_sat - self.opening.sat) * 1000, "") {
            self.opening.sat = old_sat;
            write(&self.kv, OPENING.0, OPENING.1, &self.opening);
            all.push(LedgerEntry { block_height: Some(self.opening.through_height), ..entry });
        }

        // A rescan changes the amount of a known transaction if it finds a coin that the transaction spends.
        let now: HashMap<_, _> = new.iter().map(|mined| (mined.txid, (mined.block, mined.change_sat))).collect();
        let is_gone = |txid: &Txid, booked: &mut Booked| now.get(txid) != Some(&(booked.block, booked.change_sat));
        for (txid, booked) in self.booked.extract_if(.., is_gone) {
            self.kv.delete(TRANSACTIONS, &txid.to_string());
            all.extend(booked.entries(txid).map(LedgerEntry::reversed));
        }
        History { transactions: new, ..history }
    }
}

impl Booked {
    fn new(mined: &Mined, entries: Vec<LedgerEntry>, all: &HashMap<String, Annotation>) -> Self {
        let annotated = |e: &LedgerEntry| Some((e.reference.clone(), all.get(&e.reference)?.clone()));
        let annotations = entries.iter().filter_map(annotated).collect();
        let plain = |e: LedgerEntry| (e.kind.into(), e.from.to_string(), e.to.to_string(), e.amount_msat, e.reference);
        let Mined { block, height, change_sat, .. } = *mined;
        Self { block, height, change_sat, entries: entries.into_iter().map(plain).collect(), annotations }
    }

    fn entries(&self, txid: Txid) -> impl Iterator<Item = LedgerEntry> {
        self.entries.iter().map(move |(kind, from, to, amount_msat, reference)| {
            let (kind, from, to) = (EntryKind::try_from(*kind).unwrap_or_default(), from.as_str(), to.as_str());
            let entry = LedgerEntry::new(kind, &from.into(), &to.into(), *amount_msat, reference);
            let Annotation { idempotency_key, label } = self.annotations.get(reference).cloned().unwrap_or_default();
            let details = EntryDetails { idempotency_key, label, is_rebalance: false, txid: Some(txid) };
            LedgerEntry { block_height: Some(self.height), details, ..entry }
        })
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::hashes::Hash;

    use super::*;

    #[test]
    fn a_standby_forgets_a_transaction_whose_entries_were_reversed() {
        let [kept, reversed, other] = [1, 2, 3].map(|byte| Txid::from_byte_array([byte; 32]));
        let key =
            |primary: &str, txid: Txid| KvKey { primary: primary.into(), secondary: "".into(), key: txid.to_string() };
        let booked = Booked {
            block: BlockHash::all_zeros(),
            height: 7,
            change_sat: 1,
            entries: vec![],
            annotations: BTreeMap::new(),
        };
        let (mut warm, record) = (WarmJournal::default(), serde_json::to_vec(&booked).unwrap());
        for key in [key(TRANSACTIONS, kept), key(TRANSACTIONS, reversed), key("labels", other)] {
            warm.follow(&key, Some(&record));
        }
        warm.follow(&key(TRANSACTIONS, reversed), None);
        warm.follow(&key("labels", kept), None);
        let journal = Journal::load(Arc::new(BufferedKv::new(Arc::default(), [])), warm, 7);
        assert_eq!([kept, reversed, other].map(|txid| journal.has(&txid)), [true, false, false]);
    }
}
