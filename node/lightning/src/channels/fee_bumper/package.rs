//! Has LDK build and the signer sign the transactions of a bid.

use bitcoin::{Amount, Psbt, Transaction, TxOut};
use holdfast_wallet::{Bid, ClaimCoin};
use lightning::{
    chain::{ClaimId, chaininterface::BroadcasterInterface},
    events::bump_transaction::{
        BumpTransactionEvent, CoinSelection, Input,
        sync::{BumpTransactionEventHandlerSync, CoinSelectionSourceSync},
    },
};
use parking_lot::Mutex;

use super::FeeBumper;

/// The transactions to broadcast together, parents first. `None` if the signer refuses.
pub fn build(
    bumper: &FeeBumper,
    event: &BumpTransactionEvent,
    bid: &Bid,
    all: &[ClaimCoin],
) -> Option<Vec<Transaction>> {
    let coins: Vec<&ClaimCoin> = all.iter().filter(|coin| bid.coins.contains(&coin.utxo.outpoint)).collect();
    let change = coins.iter().map(|coin| coin.utxo.output.value).sum::<Amount>() - Amount::from_sat(bid.fee_sat);
    let selection = CoinSelection {
        confirmed_utxos: coins.iter().map(|coin| coin.utxo.clone()).collect(),
        // A bid that version 0.7 has stored may have no change.
        change_output: (bid.pieces > 0).then(|| TxOut { value: change, script_pubkey: bumper.wallet.own_script() }),
    };
    let mut event = event.clone();
    match &mut event {
        BumpTransactionEvent::ChannelClose { package_target_feerate_sat_per_1000_weight: rate, .. }
        | BumpTransactionEvent::HTLCResolution { target_feerate_sat_per_1000_weight: rate, .. } => *rate = bid.rate,
    }
    let package = Package { bumper, selection, pieces: bid.pieces, built: Mutex::default() };
    BumpTransactionEventHandlerSync::new(&package, &package, &*bumper.keys, &*bumper.logger).handle_event(&event);
    let built = package.built.into_inner();
    // A full mempool may have dropped the transaction of an unconfirmed coin.
    let mut parents: Vec<Transaction> = coins.iter().filter_map(|coin| coin.parent.as_deref().cloned()).collect();
    parents.sort_by_cached_key(Transaction::compute_txid);
    parents.dedup();
    (!built.is_empty()).then(|| [parents, built].concat())
}

/// Gives LDK's handler the coins of a bid, and takes its result.
struct Package<'a> {
    bumper: &'a FeeBumper,
    selection: CoinSelection,
    pieces: u64,
    built: Mutex<Vec<Transaction>>,
}

impl CoinSelectionSourceSync for Package<'_> {
    fn select_confirmed_utxos(
        &self,
        _: ClaimId,
        _: Vec<Input>,
        _: &[TxOut],
        _: u32,
        _: u64,
    ) -> Result<CoinSelection, ()> {
        Ok(self.selection.clone())
    }

    /// Divides the change first. LDK knows only one such output, and signs its own inputs afterwards.
    fn sign_psbt(&self, mut psbt: Psbt) -> Result<Transaction, ()> {
        if let Some(change) = psbt.unsigned_tx.output.last_mut().filter(|_| self.pieces > 1) {
            let piece = TxOut { value: change.value / self.pieces, ..change.clone() };
            change.value -= piece.value * (self.pieces - 1);
            for _ in 1..self.pieces {
                psbt.unsigned_tx.output.push(piece.clone());
                psbt.outputs.push(Default::default());
            }
        }
        self.bumper.signing_wallet.sign(psbt).map_err(
            |error| tracing::error!(%error, "cannot sign a transaction that pays the fee of an on-chain claim"),
        )
    }
}

impl BroadcasterInterface for Package<'_> {
    fn broadcast_transactions(&self, transactions: &[&Transaction]) {
        self.built.lock().extend(transactions.iter().copied().cloned());
    }
}
