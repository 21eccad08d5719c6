//! The wallet's transactions that cannot confirm, because a block has spent one of their coins otherwise.

use std::{
    collections::{BTreeSet, HashMap},
    iter,
};

use bdk_wallet::KeychainKind;
use bitcoin::{ScriptBuf, Transaction, Txid};

use crate::wallet::Wallet;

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

pub(crate) fn double_spent(wallet: &bdk_wallet::Wallet) -> HashMap<Txid, DoubleSpent> {
    let (graph, tip) = (wallet.tx_graph(), wallet.latest_checkpoint());
    let mut all: HashMap<Txid, DoubleSpent> = HashMap::new();
    for winner in graph.full_txs() {
        let spenders = winner.tx.input.iter().flat_map(|input| graph.outspends(input.previous_output));
        let rivals: BTreeSet<Txid> = spenders.copied().filter(|txid| *txid != winner.txid).collect();
        if rivals.is_empty() {
            continue;
        }
        let mut blocks = winner.anchors.iter().map(|anchor| anchor.block_id);
        let Some(block) = blocks.find(|block| tip.get(block.height).is_some_and(|at| at.hash() == block.hash)) else {
            continue;
        };
        let confirmations = tip.height() + 1 - block.height;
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

fn payees(wallet: &bdk_wallet::Wallet, tx: &Transaction) -> BTreeSet<ScriptBuf> {
    let is_change =
        |script: &ScriptBuf| matches!(wallet.derivation_of_spk(script.clone()), Some((KeychainKind::Internal, _)));
    tx.output.iter().map(|output| output.script_pubkey.clone()).filter(|script| !is_change(script)).collect()
}
