//! Keeps coins for a transaction from its construction until its signature.

use std::collections::HashSet;

use bitcoin::{OutPoint, Transaction};

use crate::{transactions::conflicts::conflicts, wallet::Wallet};

impl Wallet {
    /// Returns the coins that are promised to a transaction that was just built: its unspent inputs, and the change of
    /// the transactions that it replaces.
    pub fn promised_to(&self, tx: &Transaction) -> Vec<OutPoint> {
        let wallet = &self.lock().wallet;
        let inputs: HashSet<OutPoint> = tx.input.iter().map(|input| input.previous_output).collect();
        let replaced = conflicts(wallet, tx);
        wallet.list_locked_outpoints().filter(|coin| inputs.contains(coin) || replaced.contains(&coin.txid)).collect()
    }

    /// Frees the change addresses and the promised `coins` of a transaction that is never sent.
    pub fn abandon(&self, tx: &Transaction, coins: &[OutPoint]) {
        self.lock().free_addresses(tx);
        self.release_coins(coins);
    }

    /// Ends the promise of these coins.
    pub fn release_coins(&self, coins: &[OutPoint]) {
        let mut inner = self.lock();
        for coin in coins {
            inner.offered.remove(coin);
            inner.wallet.unlock_outpoint(*coin);
        }
        self.record(&mut inner);
    }

    /// Lets claims take these promised coins, because their transaction may wait longer than a claim can.
    pub fn offer_to_claims(&self, coins: &[OutPoint]) {
        self.lock().offered.extend(coins);
    }

    /// Ends [`Self::offer_to_claims`], and returns whether all coins are still promised and unspent.
    pub fn renew_promise(&self, coins: &[OutPoint]) -> bool {
        let mut inner = self.lock();
        for coin in coins {
            inner.offered.remove(coin);
        }
        coins.iter().all(|coin| inner.wallet.is_outpoint_locked(*coin) && inner.wallet.get_utxo(*coin).is_some())
    }
}
