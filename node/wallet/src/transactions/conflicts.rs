//! The wallet's transactions that compete for a coin: which have lost to a block, and which pay in their place.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    iter,
    sync::Arc,
};

use bitcoin::{OutPoint, Script, Transaction, TxOut, Txid};
use holdfast_model::KvKey;
use lightning::chain::channelmonitor::ANTI_REORG_DELAY;

use crate::{transactions::graph::Graph, wallet::Wallet};

/// The namespace of the transactions that have a rival which the wallet lacks, by txid.
const CONTESTED: &str = "contested-sends";

/// What became of a transaction that lost one of its coins, or whose ancestor did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DoubleSpent {
    /// Of the transaction that took the coin.
    pub confirmations: u32,
    /// Whether it has outputs other than change.
    pub has_payees: bool,
}

impl Wallet {
    pub fn double_spent(&self) -> HashMap<Txid, DoubleSpent> {
        self.lock().wallet.double_spent().clone()
    }

    /// Returns all transactions that spend one of this one's coins, and their descendants.
    pub fn conflicts(&self, tx: &Transaction) -> BTreeSet<Txid> {
        conflicts(&self.lock().wallet, tx)
    }

    /// Finds the transaction that has displaced this one, and makes its payments. `drains` is the script that received
    /// everything, if one did: its amount depends on the fee. `may_count` runs under the wallet's lock.
    ///
    /// The substitute's outputs count for the displaced ancestors first. Otherwise, one output could count for two
    /// withdrawals to the same address.
    pub fn substitute(&self, txid: Txid, drains: Option<&Script>, may_count: impl Fn(Txid) -> bool) -> Option<Txid> {
        let wallet = &self.lock().wallet;
        let graph = wallet.tx_graph();
        let tx = graph.get_tx(txid)?;
        let if_displaced = |_, tx: Arc<Transaction>| wallet.get_tx(tx.compute_txid()).is_none().then_some(tx);
        let displaced: Vec<_> = graph.walk_ancestors(tx.clone(), if_displaced).chain([tx]).collect();
        let (ancestors, own) = displaced.split_at(displaced.len() - 1);
        let (earlier, owed) = match payments(wallet, own) {
            // Without a payee of its own, it shares the fate of its ancestors.
            none if none.is_empty() => (none, payments(wallet, ancestors)),
            owed => (payments(wallet, ancestors), owed),
        };
        let pays_all = |rival: &Txid| {
            let Some(rival) = wallet.get_tx(*rival).map(|known| [known.tx_node.tx]) else { return false };
            let paid = payments(wallet, &rival);
            let left = |output: &TxOut| {
                paid.get(output).copied().unwrap_or(0).saturating_sub(earlier.get(output).copied().unwrap_or(0))
            };
            let is_paid = |(output, count): (&TxOut, &usize)| match drains == Some(output.script_pubkey.as_script()) {
                true => paid.keys().any(|other| other.script_pubkey == output.script_pubkey && left(other) > 0),
                false => left(output) >= *count,
            };
            owed.is_empty() == paid.is_empty() && owed.iter().all(is_paid)
        };
        let rivals: BTreeSet<Txid> =
            displaced.iter().flat_map(|tx| graph.direct_conflicts(tx)).map(|(_, rival)| rival).collect();
        rivals.into_iter().filter(|rival| may_count(*rival)).find(pays_all)
    }

    /// Counts a transaction's outputs other than change.
    pub fn payee_count(&self, tx: &Transaction) -> usize {
        self.payees(tx).len()
    }

    /// Returns a transaction's outputs other than change.
    pub fn payees<'a>(&self, tx: &'a Transaction) -> Vec<&'a TxOut> {
        let wallet = &self.lock().wallet;
        tx.output.iter().filter(|output| !wallet.is_change(&output.script_pubkey)).collect()
    }

    /// Notes that a transaction which the wallet lacks may confirm instead of this one. Its change then waits for a block.
    pub fn mark_contested(&self, txid: Txid) {
        self.lock().contested.insert(txid);
        if let Err(error) = self.kv().write(CONTESTED, "", &txid.to_string(), Vec::new()) {
            tracing::error!(%error, "the commit buffer refused the record of a contested transaction");
        }
    }

    /// Returns a coin with which the unknown rival of a contested transaction may still confirm.
    pub fn coin_of_rival(&self, txid: Txid) -> Option<OutPoint> {
        let inner = self.lock();
        let wallet = &inner.wallet;
        let tx = wallet.tx_graph().get_tx(txid).filter(|_| inner.contested.contains(&txid))?;
        let next_height = wallet.latest_checkpoint().height() + 1;
        let is_final = |txid: &Txid| wallet.view().height(txid).is_some_and(|at| at + ANTI_REORG_DELAY <= next_height);
        let is_gone = |coin: &OutPoint| {
            wallet.tx_graph().outspends(*coin).iter().any(is_final)
                || wallet.double_spent().get(&coin.txid).is_some_and(|lost| lost.confirmations >= ANTI_REORG_DELAY)
        };
        tx.input.iter().map(|input| input.previous_output).find(|coin| !is_gone(coin))
    }
}

pub(crate) fn load_contested(records: &HashMap<KvKey, Vec<u8>>) -> HashSet<Txid> {
    records.keys().filter(|key| key.primary == CONTESTED).filter_map(|key| key.key.parse().ok()).collect()
}

pub(crate) fn conflicts(wallet: &Graph, tx: &Transaction) -> BTreeSet<Txid> {
    wallet.tx_graph().walk_conflicts(tx, |_, txid| Some(txid)).collect()
}

pub(crate) fn double_spent(wallet: &Graph) -> HashMap<Txid, DoubleSpent> {
    let (graph, tip) = (wallet.tx_graph(), wallet.latest_checkpoint());
    let mut all: HashMap<Txid, DoubleSpent> = HashMap::new();
    let spenders = |tx: &Transaction| -> BTreeSet<Txid> {
        tx.input.iter().flat_map(|input| graph.outspends(input.previous_output)).copied().collect()
    };
    let losers = wallet.view().lost.iter().filter_map(|txid| graph.get_tx(*txid));
    let contenders: BTreeSet<Txid> = losers.flat_map(|tx| spenders(&tx)).collect();
    for winner in contenders.into_iter().filter_map(|txid| graph.get_tx_node(txid)) {
        let Some(height) = wallet.view().height(&winner.txid) else { continue };
        let rivals = spenders(&winner.tx).into_iter().filter(|txid| *txid != winner.txid);
        let confirmations = tip.height() + 1 - height;
        for rival in rivals {
            for txid in iter::once(rival).chain(graph.walk_descendants(rival, |_, txid| Some(txid))) {
                let has_payees = !payments(wallet, graph.get_tx(txid).as_slice()).is_empty();
                let lost = all.entry(txid).or_insert(DoubleSpent { confirmations, has_payees });
                lost.confirmations = lost.confirmations.max(confirmations);
            }
        }
    }
    all
}

/// Counts how often these transactions pay each amount to each script, without their change.
fn payments(wallet: &Graph, transactions: &[Arc<Transaction>]) -> HashMap<TxOut, usize> {
    let mut all = HashMap::new();
    for output in transactions.iter().flat_map(|tx| &tx.output).filter(|it| !wallet.is_change(&it.script_pubkey)) {
        *all.entry(output.clone()).or_default() += 1;
    }
    all
}
