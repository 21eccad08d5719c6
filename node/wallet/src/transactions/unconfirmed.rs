//! The wallet's unconfirmed transactions, and how they depend on each other.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use bitcoin::{Amount, FeeRate, Transaction, Txid, Weight};
use lightning::chain::channelmonitor::ANTI_REORG_DELAY;

use crate::transactions::graph::Graph;

pub(crate) struct Unconfirmed<'a> {
    wallet: &'a Graph,
    transactions: BTreeMap<Txid, Arc<Transaction>>,
}

/// Unconfirmed transactions that a miner must take before a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ancestors {
    pub weight: Weight,
    pub fee: Amount,
}

impl Ancestors {
    pub const NONE: Self = Self { weight: Weight::ZERO, fee: Amount::ZERO };

    /// What a descendant must pay for them to reach `rate`.
    pub fn shortfall(&self, rate: FeeRate) -> Amount {
        rate.fee_wu(self.weight).unwrap_or(Amount::MAX_MONEY).checked_sub(self.fee).unwrap_or(Amount::ZERO)
    }
}

impl<'a> Unconfirmed<'a> {
    pub(crate) fn of(wallet: &'a Graph) -> Self {
        Self { wallet, transactions: wallet.unconfirmed().map(|tx| (tx.tx_node.txid, tx.tx_node.tx)).collect() }
    }

    /// All of them, parents before their children.
    pub(crate) fn in_order(&self) -> Vec<Transaction> {
        let mut all: Vec<_> = self.transactions.iter().collect();
        all.sort_by_cached_key(|(txid, _)| self.with_ancestors([**txid]).len());
        all.into_iter().map(|(_, tx)| Transaction::clone(tx)).collect()
    }

    /// The same for broadcasts. A child that pays for its parent comes with it, because a full mempool takes neither alone.
    pub(crate) fn packages(&self) -> Vec<Vec<Transaction>> {
        let rate = |tx: &Transaction| self.fee(tx) / tx.weight();
        let package = |tx: Transaction| {
            let cheaper = parents(&tx).filter_map(|txid| self.get(txid)).find(|parent| rate(parent) < rate(&tx));
            cheaper.map(|parent| Transaction::clone(parent)).into_iter().chain([tx]).collect()
        };
        self.in_order().into_iter().map(package).collect()
    }

    pub(crate) fn get(&self, txid: Txid) -> Option<&Arc<Transaction>> {
        self.transactions.get(&txid)
    }

    /// Whether only we can keep the transaction from confirming. That is not so for a sweep or a close, which LDK or a
    /// peer may replace, nor for a replacement, because a miner may still take the original. The `contested` ones may have
    /// a rival that the wallet lacks.
    pub(crate) fn is_firm(&self, txid: Txid, contested: &HashSet<Txid>) -> bool {
        let graph = self.wallet.tx_graph();
        let is_ours = |input: &bitcoin::TxIn| {
            self.wallet.get_txout(input.previous_output).is_some_and(|spent| self.wallet.is_mine(&spent.script_pubkey))
        };
        let has_lost = |(_, rival): (usize, Txid)| {
            self.wallet.double_spent().get(&rival).is_some_and(|lost| lost.confirmations >= ANTI_REORG_DELAY)
        };
        let is_firm = |tx: &Transaction| tx.input.iter().all(is_ours) && graph.direct_conflicts(tx).all(has_lost);
        self.with_ancestors([txid]).iter().all(|txid| !contested.contains(txid) && is_firm(&self.transactions[txid]))
    }

    /// How many unconfirmed transactions are connected with these. Mempools limit that number.
    pub(crate) fn cluster_size(&self, txids: impl IntoIterator<Item = Txid>) -> usize {
        self.cluster(txids).len()
    }

    /// The transactions that one replacement can merge with this one, parents first. Those that `must_stay` keep their
    /// txid, so their ancestors stay too. The result is empty if this one stays.
    pub(crate) fn mergeable(&self, txid: Txid, must_stay: impl Fn(Txid, &Transaction) -> bool) -> Vec<Txid> {
        let fixed = self.cluster([txid]).into_iter().filter(|txid| must_stay(*txid, &self.transactions[txid]));
        let fixed = self.with_ancestors(fixed);
        let is_free = |txid: &Txid| !fixed.contains(txid);
        let near = |txid, tx: &Transaction| parents(tx).chain(self.children(txid)).filter(is_free).collect();
        let mut txids = Vec::from_iter(self.reach(Some(txid).filter(is_free), near));
        txids.sort_by_cached_key(|txid| self.with_ancestors([*txid]).len());
        txids
    }

    /// The unconfirmed ancestors of a transaction, parents before their children.
    pub(crate) fn ancestors(&self, tx: &Transaction) -> Vec<Transaction> {
        let mut txids = Vec::from_iter(self.with_ancestors(parents(tx)));
        txids.sort_by_cached_key(|txid| self.with_ancestors([*txid]).len());
        txids.iter().map(|txid| Transaction::clone(&self.transactions[txid])).collect()
    }

    fn cluster(&self, txids: impl IntoIterator<Item = Txid>) -> BTreeSet<Txid> {
        self.reach(txids, |txid, tx| parents(tx).chain(self.children(txid)).collect())
    }

    fn children(&self, txid: Txid) -> impl Iterator<Item = Txid> {
        self.wallet.tx_graph().tx_spends(txid).flat_map(|(_, spenders)| spenders).copied()
    }

    /// Those of `parents` and of their ancestors that pay less than `rate`. A fee that others paid counts as zero.
    pub(crate) fn below(&self, parents: impl IntoIterator<Item = Txid>, rate: FeeRate) -> Ancestors {
        let mut all = Ancestors::NONE;
        for tx in self.with_ancestors(parents).iter().map(|txid| &self.transactions[txid]) {
            let one = Ancestors { weight: tx.weight(), fee: self.fee(tx) };
            if one.shortfall(rate) > Amount::ZERO {
                all = Ancestors { weight: all.weight + one.weight, fee: all.fee + one.fee };
            }
        }
        all
    }

    fn fee(&self, tx: &Transaction) -> Amount {
        self.wallet.fee(tx).unwrap_or(Amount::ZERO)
    }

    fn with_ancestors(&self, from: impl IntoIterator<Item = Txid>) -> BTreeSet<Txid> {
        self.reach(from, |_, tx| parents(tx).collect())
    }

    fn reach(
        &self,
        from: impl IntoIterator<Item = Txid>,
        next: impl Fn(Txid, &Transaction) -> Vec<Txid>,
    ) -> BTreeSet<Txid> {
        let (mut found, mut ahead) = (BTreeSet::new(), Vec::from_iter(from));
        while let Some(txid) = ahead.pop() {
            if let Some(tx) = self.transactions.get(&txid)
                && found.insert(txid)
            {
                ahead.extend(next(txid, tx));
            }
        }
        found
    }
}

pub(crate) fn parents(tx: &Transaction) -> impl Iterator<Item = Txid> {
    tx.input.iter().map(|input| input.previous_output.txid)
}
