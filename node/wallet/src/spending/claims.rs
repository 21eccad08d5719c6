//! Lends coins to LDK, which pays the fees of its on-chain claims with them.

use std::{collections::BTreeSet, sync::Arc};

use bdk_wallet::LocalOutput;
use bitcoin::{Amount, FeeRate, OutPoint, Psbt, Transaction, TxOut};
use lightning::{chain::ClaimId, events::bump_transaction::Utxo};

use crate::{
    addresses::scripts::Form,
    spending::{reservations::Bid, selection::input_weight, spend::assemble},
    transactions::{
        deposits::spends,
        unconfirmed::{Ancestors, Unconfirmed},
    },
    wallet::{Wallet, WalletError},
};

/// A coin that may pay the fee of a claim.
#[derive(Clone, Debug)]
pub struct ClaimCoin {
    pub utxo: Utxo,
    /// The claim for which it is reserved.
    pub holder: Option<ClaimId>,
    /// The bid of a child that still spends the coin, although its commitment has confirmed without it.
    pub stale_bid: Option<Bid>,
    /// Its transaction, if that is unconfirmed.
    pub parent: Option<Arc<Transaction>>,
    /// That transaction and its unconfirmed ancestors.
    pub ancestors: Ancestors,
}

impl Wallet {
    /// The confirmed coins and our own unconfirmed ones, except those that are promised to a transaction.
    pub fn claim_coins(&self) -> Vec<ClaimCoin> {
        let inner = self.lock();
        let unconfirmed = Unconfirmed::of(&inner.wallet);
        let describe = |coin: &LocalOutput| ClaimCoin {
            utxo: utxo(coin),
            holder: inner.reservations.holder(&coin.outpoint),
            stale_bid: inner.reservations.stale_bid(&coin.outpoint),
            parent: unconfirmed.get(coin.outpoint.txid).cloned(),
            ancestors: unconfirmed.below([coin.outpoint.txid], FeeRate::MAX),
        };
        inner.wallet.list_unspent().filter(|coin| inner.may_pay_claim(coin)).map(describe).collect()
    }

    /// Reserves coins for a claim until one of the outputs that it `needs` is spent for good. Returns false if one of the
    /// coins was promised to something else meanwhile.
    pub fn reserve_for(&self, claim: ClaimId, needs: &BTreeSet<OutPoint>, coins: &[OutPoint]) -> bool {
        let mut inner = self.lock();
        let is_free = |coin: &OutPoint| inner.wallet.get_utxo(*coin).is_some_and(|coin| inner.may_pay_claim(coin));
        let free = coins.iter().all(is_free);
        if free {
            inner.reservations.reserve(self.kv(), claim, needs, coins);
            // This breaks the promise of a coin that was offered to claims.
            coins.iter().for_each(|coin| inner.wallet.unlock_outpoint(*coin));
            self.record(&mut inner);
        }
        free
    }

    /// Builds a transaction that replaces a claim's, and pays these of its coins back to the wallet.
    pub fn build_recall(&self, coins: &[OutPoint], fee: Amount) -> Result<Psbt, WalletError> {
        let mut inner = self.lock();
        let value = |coin: &OutPoint| {
            inner.wallet.get_utxo(*coin).map(|found| found.txout.value).ok_or(WalletError::Coin(*coin, "is spent"))
        };
        let total = coins.iter().map(value).sum::<Result<Amount, _>>()?;
        let output = TxOut { value: total.checked_sub(fee).unwrap_or_default(), script_pubkey: inner.own_script() };
        let height = inner.wallet.latest_checkpoint().height();
        assemble(&mut inner, coins, vec![output], height)
    }

    /// Records such a transaction once it is signed. Any claim may use its output.
    pub fn recalled(&self, tx: &Transaction) {
        {
            let (mut inner, coins) = (self.lock(), spends(tx));
            inner.reservations.take(self.kv(), &coins, None);
            // Or a withdrawal could take them in between.
            coins.into_iter().for_each(|coin| inner.wallet.lock_outpoint(coin));
        }
        self.saw_unconfirmed(tx);
    }

    /// Builds a transaction that pays a free coin back to the wallet, as these pieces and the rest. Promises the coin to it
    /// until it is broadcast or you call [`Wallet::release`].
    pub fn build_split(&self, coin: OutPoint, pieces: &[Amount], fee: Amount) -> Result<Psbt, WalletError> {
        let mut inner = self.lock();
        let free = inner.wallet.get_utxo(coin).filter(|found| inner.may_pay(found));
        let value = free.ok_or(WalletError::Coin(coin, "is spent or promised"))?.txout.value;
        let rest = value.checked_sub(pieces.iter().copied().sum::<Amount>() + fee).unwrap_or_default();
        let script = inner.own_script();
        let outputs = pieces.iter().chain([&rest]).map(|value| TxOut { value: *value, script_pubkey: script.clone() });
        let height = inner.wallet.latest_checkpoint().height();
        let psbt = assemble(&mut inner, &[coin], outputs.collect(), height)?;
        inner.wallet.lock_outpoint(coin);
        Ok(psbt)
    }

    /// Frees the coins of the claims that need an output which no block will ever spend: it was never created, or is gone.
    pub fn release_claims(&self, output: OutPoint) {
        self.lock().reservations.release(self.kv(), output);
    }

    /// Records what the newest transaction of a claim with reserved coins pays, for the next leader as well.
    pub fn record_bid(&self, claim: ClaimId, bid: Bid) {
        self.lock().reservations.record_bid(self.kv(), claim, bid);
    }

    /// The claim's newest bid, unless a block has settled a part of the claim since.
    pub fn last_bid(&self, claim: &ClaimId) -> Option<Bid> {
        self.lock().reservations.last_bid(claim)
    }
}

fn utxo(coin: &LocalOutput) -> Utxo {
    // LDK adds the outpoint and the sequence itself.
    let satisfaction_weight = input_weight(Form::of(&coin.txout)).to_wu() - 160;
    Utxo { outpoint: coin.outpoint, output: coin.txout.clone(), satisfaction_weight }
}
