//! The wallet's transactions that cannot confirm, because a block has spent one of their coins otherwise.

use std::{
    collections::{BTreeSet, HashMap},
    iter,
};

use bitcoin::{ScriptBuf, Transaction, Txid};

use crate::{transactions::graph::Graph, wallet::Wallet};

/// What became of a transaction that lost one of its coins, or whose ancestor did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DoubleSpent {
    /// Of the transaction that took the coin.
    pub confirmations: u32,
    /// The confirmed transaction that pays the same payees from the same coins, if there is one.
    pub replacement: Option<Txid>,
    /// Whether it has outputs other than change.
    pub has_payees: bool,
}

impl Wallet {
    pub fn double_spent(&self) -> HashMap<Txid, DoubleSpent> {
        self.lock().wallet.double_spent().clone()
    }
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
                let paid = graph.get_tx(txid).map(|tx| payees(wallet, &tx)).unwrap_or_default();
                let fresh = DoubleSpent { confirmations, replacement: None, has_payees: !paid.is_empty() };
                let lost = all.entry(txid).or_insert(fresh);
                lost.confirmations = lost.confirmations.max(confirmations);
                if txid == rival && paid == payees(wallet, &winner.tx) {
                    lost.replacement = Some(winner.txid);
                }
            }
        }
    }
    all
}

fn payees(wallet: &Graph, tx: &Transaction) -> BTreeSet<ScriptBuf> {
    tx.output.iter().map(|output| output.script_pubkey.clone()).filter(|script| !wallet.is_change(script)).collect()
}
