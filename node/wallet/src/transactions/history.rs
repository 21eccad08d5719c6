//! The wallet's transactions, for the ledger and for operators.

use std::{collections::HashMap, sync::Arc};

use bdk_wallet::{KeychainKind, chain::ChainPosition};
use bitcoin::{BlockHash, OutPoint, Transaction, Txid};
use holdfast_model::{TransactionPlace, TransactionRange};

use crate::{
    addresses::scripts::Scripts,
    transactions::{graph::Graph, view::Position},
    wallet::Wallet,
};

/// The wallet as if no unconfirmed transaction existed, and without its settled ones.
#[derive(Clone)]
pub struct History {
    /// Oldest first.
    pub transactions: Vec<Mined>,
    /// The value of the coins that no block has spent.
    pub coins_sat: u64,
    pub version: HistoryVersion,
}

/// The mined transactions, and the order in which the wallet has found them.
#[derive(Default)]
pub(crate) struct MinedLog {
    all: HashMap<Txid, Mined>,
    /// How often one of them has changed or gone, and those that came since.
    rewrites: u64,
    added: Vec<Txid>,
}

impl MinedLog {
    pub(crate) fn insert(&mut self, mined: Mined) {
        if self.all.get(&mined.txid) != Some(&mined) {
            self.remove(&mined.txid);
            self.all.insert(mined.txid, mined);
            self.added.push(mined.txid);
        }
    }

    pub(crate) fn get(&self, txid: &Txid) -> Option<&Mined> {
        self.all.get(txid)
    }

    pub(crate) fn remove(&mut self, txid: &Txid) {
        if self.all.remove(txid).is_some() {
            self.rewrites += 1;
            self.added.clear();
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mined {
    pub height: u32,
    pub block: BlockHash,
    pub txid: Txid,
    /// What it added to the wallet.
    pub change_sat: i64,
}

/// Changes whenever the [`History`] does, and is much cheaper to get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryVersion {
    tip: BlockHash,
    rewrites: u64,
    added: usize,
}

/// A transaction, and the wallet's part in it.
#[derive(Clone, Debug)]
pub struct Movement {
    pub tx: Arc<Transaction>,
    /// For each input, its value if it is a coin of the wallet.
    pub spent_sat: Vec<Option<u64>>,
    /// For each output, its keychain if it pays to the wallet.
    pub paid: Vec<Option<KeychainKind>>,
}

/// An output that pays to the wallet, with the index of its address.
pub struct OwnOutput {
    pub vout: u32,
    pub index: u32,
    pub is_change: bool,
}

/// A transaction that is in the best chain, or may still get there.
pub struct Listed {
    pub txid: Txid,
    pub(crate) tx: Arc<Transaction>,
    pub block: Option<(u32, BlockHash)>,
    /// Of its block, or when the wallet first saw it. In seconds since the Unix epoch.
    pub time_s: u64,
    /// [`Movement::spent_sat`] of a settled transaction, whose coins the wallet has forgotten.
    pub(crate) spent_sat: Option<Vec<Option<u64>>>,
}

impl Listed {
    pub fn place(&self) -> TransactionPlace {
        TransactionPlace::new(self.block.map(|(height, _)| height), self.txid)
    }

    fn of(place: &TransactionPlace, (tx, position): &(Arc<Transaction>, Position)) -> Self {
        let (block, time_s) = match *position {
            ChainPosition::Confirmed { anchor, .. } => (Some(anchor.block_id.into()), anchor.confirmation_time),
            ChainPosition::Unconfirmed { first_seen, .. } => (None, first_seen.unwrap_or(0)),
        };
        Self { txid: place.txid(), tx: tx.clone(), block, time_s, spent_sat: None }
    }
}

impl Movement {
    pub(crate) fn of(scripts: &Scripts, txid: Txid, tx: Arc<Transaction>) -> Self {
        let spent_sat =
            tx.input.iter().map(|input| Some(scripts.txout(input.previous_output)?.1.value.to_sat())).collect();
        let keychain = |(vout, _)| scripts.txout(OutPoint { txid, vout }).map(|(place, _)| place.keychain);
        let paid = (0..).zip(&tx.output).map(keychain).collect();
        Self { tx, spent_sat, paid }
    }

    pub fn received_sat(&self) -> u64 {
        let ours = self.tx.output.iter().zip(&self.paid).filter(|(_, keychain)| keychain.is_some());
        ours.map(|(output, _)| output.value.to_sat()).sum()
    }

    /// What it adds to the wallet.
    pub fn change_sat(&self) -> i64 {
        self.received_sat().cast_signed() - self.spent_sat.iter().flatten().sum::<u64>().cast_signed()
    }
}

impl Wallet {
    pub fn history_version(&self) -> HistoryVersion {
        version(&self.lock().wallet)
    }

    pub fn history(&self) -> History {
        let wallet = &self.lock().wallet;
        history(wallet, wallet.view().mined.all.values().copied().collect())
    }

    /// With only the transactions that were added since. `None` if one has changed or gone.
    pub fn history_since(&self, seen: HistoryVersion) -> Option<History> {
        let wallet = &self.lock().wallet;
        let log = &wallet.view().mined;
        let added = log.added.get(seen.added..).filter(|_| log.rewrites == seen.rewrites)?;
        Some(history(wallet, added.iter().filter_map(|txid| log.all.get(txid)).copied().collect()))
    }

    /// The transactions in a range that are not settled, in its order.
    pub fn transactions(&self, range: &TransactionRange) -> Vec<Listed> {
        if range.places.is_empty() {
            return Vec::new();
        }
        let inner = self.lock();
        let all =
            inner.wallet.view().relevant.range(range.places.clone()).map(|(place, known)| Listed::of(place, known));
        if range.oldest_first { all.rev().take(range.limit).collect() } else { all.take(range.limit).collect() }
    }

    /// One of the [`Self::transactions`].
    pub fn listed(&self, txid: Txid) -> Option<Listed> {
        let inner = self.lock();
        let place = inner.wallet.view().place(txid)?;
        Some(Listed::of(&place, inner.wallet.view().relevant.get(&place)?))
    }

    /// It takes most of the time, so a list asks only for the page that it shows.
    pub fn movement_of(&self, listed: &Listed) -> Movement {
        let inner = self.lock();
        let scripts = inner.wallet.scripts();
        // The wallet has not taken in the outputs of a deposit in the mempool.
        let paid = listed.tx.output.iter().map(|output| Some(scripts.place(&output.script_pubkey)?.keychain));
        let known = Movement::of(scripts, listed.txid, listed.tx.clone());
        Movement { paid: paid.collect(), spent_sat: listed.spent_sat.clone().unwrap_or(known.spent_sat), tx: known.tx }
    }

    /// Returns a transaction without its witnesses, and its outputs that pay to the wallet.
    pub fn own_outputs(&self, listed: &Listed) -> (Transaction, Vec<OwnOutput>) {
        let mut tx = Transaction::clone(&listed.tx);
        tx.input.iter_mut().for_each(|input| input.witness.clear());
        let inner = self.lock();
        let own = (0..).zip(&tx.output).filter_map(|(vout, output)| {
            let place = inner.wallet.scripts().place(&output.script_pubkey)?;
            Some(OwnOutput { vout, index: place.index, is_change: place.keychain == KeychainKind::Internal })
        });
        let own = own.collect();
        (tx, own)
    }

    pub fn movement(&self, txid: Txid) -> Option<Movement> {
        let inner = self.lock();
        Some(Movement::of(inner.wallet.scripts(), txid, inner.wallet.tx_graph().get_tx(txid)?))
    }

    /// The wallet's transactions that spend an output, even those that were replaced.
    pub fn spenders(&self, outpoint: OutPoint) -> Vec<Txid> {
        self.lock().wallet.tx_graph().outspends(outpoint).iter().copied().collect()
    }
}

fn version(wallet: &Graph) -> HistoryVersion {
    let log = &wallet.view().mined;
    HistoryVersion { tip: wallet.latest_checkpoint().hash(), rewrites: log.rewrites, added: log.added.len() }
}

fn history(wallet: &Graph, mut transactions: Vec<Mined>) -> History {
    transactions.sort_unstable_by_key(|mined| (mined.height, mined.txid));
    History { transactions, coins_sat: wallet.view().mined_coins_sat, version: version(wallet) }
}

#[cfg(test)]
mod tests {
    use lightning::chain::Listen;

    use super::*;
    use crate::tests::{Memory, block, open, pay};

    #[test]
    fn only_blocks_of_the_best_chain_count() {
        let wallet = open(&Arc::new(Memory::default()));
        let deposit = pay(wallet.new_address().script_pubkey(), 50_000, 1);
        let first = block(wallet.best_block().block_hash, 1, vec![deposit.clone()]);
        wallet.block_connected(&first, 1);
        let mut spend = pay(wallet.own_script(), 20_000, 2);
        spend.input[0].previous_output = OutPoint { txid: deposit.compute_txid(), vout: 0 };
        let look = || {
            let History { transactions, coins_sat, .. } = wallet.history();
            (transactions.iter().map(|mined| mined.change_sat).collect::<Vec<_>>(), coins_sat)
        };

        let version = wallet.history_version();
        wallet.saw_unconfirmed(&spend);
        assert_eq!(look(), (vec![50_000], 50_000));
        wallet.block_connected(&block(first.block_hash(), 2, vec![spend]), 2);
        assert_eq!(look(), (vec![50_000, -30_000], 20_000));
        assert_eq!(wallet.history_since(version).unwrap().transactions, wallet.history().transactions[1..]);
        wallet.block_connected(&block(first.block_hash(), 3, vec![]), 2);
        assert!(wallet.history_since(version).is_none());
        assert_eq!(look(), (vec![50_000], 50_000));
    }
}
