//! What the wallet knows about a settled transaction, and how its row stores that.

use std::sync::Arc;

use bdk_wallet::chain::{ChainPosition, ConfirmationBlockTime};
use bitcoin::{OutPoint, Transaction, TxOut, Txid, consensus};
use holdfast_model::{SettledTransaction, TransactionPlace};
use serde::{Deserialize, Serialize};

use super::choice::is_spent_for_good;
use crate::{
    transactions::{graph::Graph, history::Listed, unconfirmed::parents},
    wallet::WalletError,
};

/// The indexes in its details exist in its transaction.
pub(super) struct Settled {
    pub txid: Txid,
    pub tx: Arc<Transaction>,
    details: Details,
}

/// Of a transaction that has lost, only `own` is filled.
#[derive(Default, Serialize, Deserialize)]
struct Details {
    block: Option<ConfirmationBlockTime>,
    /// The inputs whose output is known: the input's index, that output, and whether it was the wallet's.
    inputs: Vec<(usize, TxOut, bool)>,
    /// The outputs that pay to the wallet.
    own: Vec<u32>,
    /// The outputs whose spender is known.
    spent: Vec<u32>,
}

impl Settled {
    pub(super) fn of(wallet: &Graph, txid: Txid) -> Option<Self> {
        let tx = wallet.tx_graph().get_tx(txid)?;
        let is_own = |coin| wallet.scripts().txout(coin).is_some();
        let outputs = || (0..).map(|vout| OutPoint { txid, vout }).take(tx.output.len());
        let own = outputs().filter(|coin| is_own(*coin)).map(|coin| coin.vout).collect();
        let mut details = Details { own, ..Details::default() };
        if let Some(ChainPosition::Confirmed { anchor, .. }) = wallet.view().positions.get(&txid) {
            let known = |(index, coin)| Some((index, wallet.get_txout(coin)?.clone(), is_own(coin)));
            details.block = Some(*anchor);
            details.inputs = tx.input.iter().map(|input| input.previous_output).enumerate().filter_map(known).collect();
            details.spent = outputs().filter(|coin| is_spent_for_good(wallet, *coin)).map(|coin| coin.vout).collect();
        }
        Some(Self { txid, tx, details })
    }

    pub(super) fn parse(row: &SettledTransaction) -> Result<Self, WalletError> {
        let parse = || {
            let tx: Transaction = consensus::deserialize(&row.raw).ok()?;
            let details: Details = serde_json::from_slice(&row.details).ok()?;
            let is_whole = tx.compute_txid() == row.txid
                && details.inputs.iter().all(|(index, ..)| *index < tx.input.len())
                && details.own.iter().chain(&details.spent).all(|vout| (*vout as usize) < tx.output.len());
            is_whole.then(|| Self { txid: row.txid, tx: Arc::new(tx), details })
        };
        parse().ok_or(WalletError::Settled(row.txid))
    }

    pub(super) fn row(
        &self,
        family: Txid,
        place: Option<TransactionPlace>,
        booked: Option<Vec<u8>>,
    ) -> SettledTransaction {
        let mut parents: Vec<Txid> = parents(&self.tx).collect();
        parents.sort_unstable();
        parents.dedup();
        // Cannot fail: numbers and texts.
        let details = serde_json::to_vec(&self.details).expect("the details encode");
        SettledTransaction {
            txid: self.txid,
            family,
            place,
            parents,
            raw: consensus::serialize(&*self.tx),
            details,
            booked,
        }
    }

    /// Its block. `None` if it has lost.
    pub(super) fn anchor(&self) -> Option<ConfirmationBlockTime> {
        self.details.block
    }

    /// The known outputs that it spends.
    pub(super) fn inputs(&self) -> impl Iterator<Item = (OutPoint, TxOut)> {
        self.details.inputs.iter().map(|(index, output, _)| (self.tx.input[*index].previous_output, output.clone()))
    }

    pub(super) fn own_inputs(&self) -> impl Iterator<Item = (OutPoint, TxOut)> {
        self.inputs().zip(&self.details.inputs).filter_map(|(input, (.., is_own))| is_own.then_some(input))
    }

    pub(super) fn own_outputs(&self) -> impl Iterator<Item = (OutPoint, TxOut)> {
        self.details.own.iter().map(|vout| self.output(*vout))
    }

    pub(super) fn spent_outputs(&self) -> impl Iterator<Item = (OutPoint, TxOut)> {
        self.details.spent.iter().map(|vout| self.output(*vout))
    }

    fn output(&self, vout: u32) -> (OutPoint, TxOut) {
        (OutPoint { txid: self.txid, vout }, self.tx.output[vout as usize].clone())
    }
}

impl Listed {
    /// Reads the row of a settled transaction that has a place in lists.
    pub fn of_settled(row: &SettledTransaction) -> Result<Self, WalletError> {
        let Settled { txid, tx, details } = Settled::parse(row)?;
        let anchor = details.block.ok_or(WalletError::Settled(txid))?;
        let mut spent_sat = vec![None; tx.input.len()];
        for (index, output, is_own) in details.inputs {
            spent_sat[index] = is_own.then_some(output.value.to_sat());
        }
        let block = Some(anchor.block_id.into());
        Ok(Self { txid, tx, block, time_s: anchor.confirmation_time, spent_sat: Some(spent_sat) })
    }
}
