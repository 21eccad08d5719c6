//! Finds and sweeps the coins of closed channels with the seed alone.
//!
//! A peer's commitment pays our balance to one of a thousand keys, whatever the channel. So bitcoind's unspent outputs
//! show it even if the guard, the database and the list of channels are lost. Only we can spend it, at any time.

use std::collections::HashMap;

use bitcoin::{
    Amount, FeeRate, OutPoint, Script, Sequence, Transaction, TxIn, TxOut, Weight, absolute::LockTime,
    transaction::Version,
};
use holdfast_proto::error::Error;
use holdfast_signer_keys::{NodeKeys, StrayKey};
use holdfast_signer_rules::{
    RulesConfig,
    bound::bids::{Fee, Input, Spend},
};

use super::{
    Outcome,
    bid::{Bid, fee},
};
use crate::bitcoind::{Bitcoind, Sent};

/// The seed's confirmed coins outside the wallet.
pub struct Strays {
    pub coins: Vec<Stray>,
    pub reserve: Amount,
}

pub struct Stray {
    pub outpoint: OutPoint,
    pub value: Amount,
    key: StrayKey,
}

/// The most that the sweep of one coin weighs.
const SWEEP: Weight = Weight::from_wu(492);

impl Strays {
    /// Searches all unspent outputs, which can take minutes.
    pub fn search(keys: &NodeKeys, bitcoind: &Bitcoind) -> Result<Self, Error> {
        let ours: HashMap<_, _> = keys.stray_keys().collect();
        let descriptors = ours.keys().map(|script| format!("raw({})", script.to_hex_string()));
        let descriptors: Vec<_> = descriptors.chain([keys.reserve().descriptor()]).collect();
        let outpoints: Vec<_> = bitcoind.scan(&descriptors, 1)?.into_iter().map(|found| found.outpoint).collect();
        let mut strays = Self { coins: vec![], reserve: Amount::ZERO };
        for (output, outpoint) in bitcoind.unspent(&outpoints)?.into_iter().zip(outpoints) {
            let Some(TxOut { value, script_pubkey }) = output else { continue };
            match ours.get(&script_pubkey) {
                Some(key) => strays.coins.push(Stray { outpoint, value, key: key.clone() }),
                None => strays.reserve += value,
            }
        }
        Ok(strays)
    }
}

impl Stray {
    /// Whether the fee leaves at least half of it. It has no deadline, so it can wait for lower fees.
    pub fn is_worth(&self, feerate: FeeRate, home: &Script) -> bool {
        self.value / 2 >= fee(feerate, SWEEP).max(home.minimal_non_dust())
    }

    /// Sends it to `home`, unless a transaction in the mempool spends it and pays enough.
    pub fn sweep(
        &self,
        keys: &NodeKeys,
        rules: &RulesConfig,
        bitcoind: &Bitcoind,
        home: &Script,
        rate: FeeRate,
    ) -> Result<Outcome, Error> {
        if !self.is_worth(rate, home) {
            return Ok(Outcome::Stuck("is too small for this fee rate: try a lower --fee-rate".into()));
        }
        let rival = bitcoind.rivals(&[self.outpoint])?.remove(&self.outpoint);
        let bid = Bid { estimate: rate, highest: rate, left: None, worth: self.value, rival };
        if bid.is_met(SWEEP) {
            return Ok(Outcome::InMempool);
        }
        // The coin never matures, so the height does not matter. This sweep runs without the guard, so it has no budget.
        let inputs = vec![Input { value: self.value, weight: SWEEP, matures_at: None }];
        let fee = Fee { amount: bid.fee(SWEEP), estimate: rate, spend: Spend::Sweep { inputs, height: 0 } };
        if fee.check(rules, Amount::ZERO).is_none() {
            return Ok(Outcome::Stuck(format!(
                "replacing the transaction that spends it would cost {}sat: wait until that confirms or leaves the mempool",
                fee.amount.to_sat()
            )));
        }
        let transaction = self.signed(keys, home, fee.amount)?;
        Ok(match bitcoind.send(&transaction)? {
            Sent::Accepted => Outcome::Published(transaction.compute_txid()),
            Sent::Rejected(why) => Outcome::Stuck(format!("bitcoind refuses its sweep: {why}")),
        })
    }

    fn signed(&self, keys: &NodeKeys, home: &Script, fee: Amount) -> Result<Transaction, Error> {
        let mut transaction = Transaction {
            version: Version::TWO,
            lock_time: LockTime::ZERO,
            // A channel with anchors demands a delay of one block.
            input: vec![TxIn { previous_output: self.outpoint, sequence: Sequence::from_height(1), ..TxIn::default() }],
            output: vec![TxOut { value: self.value - fee, script_pubkey: home.to_owned() }],
        };
        transaction.input[0].witness = keys.sign_stray(&self.key, &transaction, self.value)?;
        Ok(transaction)
    }
}
