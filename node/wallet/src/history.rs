//! The wallet's transactions, for the ledger and for operators.

use std::sync::Arc;

use bdk_wallet::{KeychainKind, chain::ChainPosition};
use bitcoin::{BlockHash, OutPoint, Transaction, Txid};

use crate::{view::Viewed, wallet::Wallet};

/// The wallet as if no unconfirmed transaction existed.
#[derive(Clone)]
pub struct History {
    /// Oldest first.
    pub transactions: Vec<Mined>,
    /// The value of the coins that no block has spent.
    pub coins_sat: u64,
}

impl History {
    pub(crate) fn of(wallet: &Viewed) -> Self {
        let mined = wallet.transactions().filter_map(|(txid, tx, position)| {
            let ChainPosition::Confirmed { anchor, .. } = position else { return None };
            let (txid, block) = (*txid, anchor.block_id);
            let change_sat = wallet.movement(txid, tx.clone()).change_sat();
            Some(Mined { height: block.height, block: block.hash, txid, change_sat })
        });
        let mut transactions: Vec<Mined> = mined.collect();
        transactions.sort_by_key(|mined| (mined.height, mined.txid));

        let is_mined = |txid: &Txid| wallet.get_tx(*txid).is_some_and(|known| known.chain_position.is_confirmed());
        let coins = wallet.list_output().filter(|coin| {
            let is_gone = coin.is_spent && wallet.tx_graph().outspends(coin.outpoint).iter().any(is_mined);
            coin.chain_position.is_confirmed() && !is_gone
        });
        Self { transactions, coins_sat: coins.map(|coin| coin.txout.value.to_sat()).sum() }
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
    anchors: usize,
    outputs: usize,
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

/// A transaction that is in the best chain, or may still get there.
pub struct Listed {
    pub txid: Txid,
    tx: Arc<Transaction>,
    pub block: Option<(u32, BlockHash)>,
    /// Of its block, or when the wallet first saw it. In seconds since the Unix epoch.
    pub time_s: u64,
}

impl Movement {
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
        let wallet = &self.lock().wallet;
        HistoryVersion {
            tip: wallet.latest_checkpoint().hash(),
            anchors: wallet.tx_graph().all_anchors().values().map(|blocks| blocks.len()).sum(),
            outputs: wallet.spk_index().outpoints().len(),
        }
    }

    pub fn history(&self) -> History {
        self.lock().wallet.history().clone()
    }

    /// The unconfirmed transactions, and those in blocks from this height on.
    pub fn transactions(&self, from_height: u32) -> Vec<Listed> {
        let inner = self.lock();
        let listed = inner.wallet.transactions().filter_map(|(txid, tx, position)| {
            let (block, time_s) = match *position {
                ChainPosition::Confirmed { anchor, .. } if anchor.block_id.height < from_height => return None,
                ChainPosition::Confirmed { anchor, .. } => (Some(anchor.block_id.into()), anchor.confirmation_time),
                ChainPosition::Unconfirmed { first_seen, .. } => (None, first_seen.unwrap_or(0)),
            };
            Some(Listed { txid: *txid, tx: tx.clone(), block, time_s })
        });
        listed.collect()
    }

    /// It takes most of the time, so a list asks only for the page that it shows.
    pub fn movement_of(&self, listed: &Listed) -> Movement {
        self.lock().wallet.movement(listed.txid, listed.tx.clone())
    }

    pub fn movement(&self, txid: Txid) -> Option<Movement> {
        let inner = self.lock();
        Some(inner.wallet.movement(txid, inner.wallet.tx_graph().get_tx(txid)?))
    }

    /// The wallet's transactions that spend an output, even those that were replaced.
    pub fn spenders(&self, outpoint: OutPoint) -> Vec<Txid> {
        self.lock().wallet.tx_graph().outspends(outpoint).iter().copied().collect()
    }
}

impl Viewed {
    fn movement(&self, txid: Txid, tx: Arc<Transaction>) -> Movement {
        let coin = |outpoint| self.spk_index().txout(outpoint);
        let spent_sat = tx.input.iter().map(|input| Some(coin(input.previous_output)?.1.value.to_sat())).collect();
        let keychain = |(vout, _)| coin(OutPoint { txid, vout }).map(|((keychain, _), _)| keychain);
        let paid = (0..).zip(&tx.output).map(keychain).collect();
        Movement { tx, spent_sat, paid }
    }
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
            let History { transactions, coins_sat } = wallet.history();
            (transactions.iter().map(|mined| mined.change_sat).collect::<Vec<_>>(), coins_sat)
        };

        let version = wallet.history_version();
        wallet.saw_unconfirmed(&spend);
        assert_eq!(look(), (vec![50_000], 50_000));
        wallet.block_connected(&block(first.block_hash(), 2, vec![spend]), 2);
        assert_eq!(look(), (vec![50_000, -30_000], 20_000));
        assert_ne!(wallet.history_version(), version);
        wallet.block_connected(&block(first.block_hash(), 3, vec![]), 2);
        assert_eq!(look(), (vec![50_000], 50_000));
    }
}
