//! Asks bitcoind about a transaction before the signers sign it.
//!
//! A signature never expires, so the signers count it even if the node discards it. Until then, a refusal costs nothing.

use std::{borrow::Borrow, io};

use bitcoin::{OutPoint, Psbt, Transaction, TxOut};
use holdfast_chain::{Bitcoind, Sent};
use holdfast_proto::{error::Error, rule::Rule};
use holdfast_wallet::Wallet;
use tokio::task::block_in_place;

use super::Calls;

/// Tests the wallet's unsigned transactions against bitcoind's mempool.
pub struct Mempool<'a> {
    pub calls: &'a Calls,
    pub wallet: &'a Wallet,
    pub bitcoind: &'a Bitcoind,
}

impl Mempool<'_> {
    /// Calls `build` until bitcoind would accept its transaction, each time with more coins to leave out. Returns that
    /// transaction, and those coins.
    ///
    /// Unconfirmed change cannot pay while the mempool has dropped its transaction, or a payee has filled its cluster.
    pub async fn select<T: Borrow<Psbt>>(
        &self,
        build: impl Fn(&[OutPoint]) -> Result<T, Error>,
    ) -> Result<(T, Vec<OutPoint>), Error> {
        let mut without = Vec::new();
        let mut built = build(&without)?;
        loop {
            let verdict = self.verdict(built.borrow()).await?;
            let Sent::Rejected(why) = &verdict else { return Ok((built, without)) };
            let unusable = if verdict.is_too_cheap() { Vec::new() } else { self.unusable(built.borrow()).await? };
            let Some(&OutPoint { txid, .. }) = unusable.first() else { return Err(rejected(&verdict, why)) };
            without.extend(unusable);
            // This frees its other coins.
            drop(built);
            built = build(&without).map_err(|error| match error {
                Error::Misuse { .. } => Error::refused(
                    Rule::ChangeUnconfirmed,
                    format!(
                        "it needs unconfirmed change that bitcoind does not let it spend ({why}): try again once \
                         that has confirmed, which `holdfast wallet bump {txid} --chain --fee-rate RATE` speeds up"
                    ),
                ),
                other => other,
            })?;
        }
    }

    /// Fails unless bitcoind would accept the transaction once it is signed.
    pub async fn must_accept(&self, psbt: &Psbt) -> Result<(), Error> {
        let verdict = self.verdict(psbt).await?;
        match &verdict {
            Sent::Accepted => Ok(()),
            Sent::Rejected(why) => Err(rejected(&verdict, why)),
        }
    }

    /// Whether only its fee keeps this committed transaction out of the mempool. A child can then carry it in, but
    /// bitcoind judges such a package only when it is submitted.
    pub async fn needs_child(&self, parent: &Transaction) -> Result<bool, Error> {
        Ok(self.send(parent).await?.is_too_cheap())
    }

    async fn verdict(&self, psbt: &Psbt) -> Result<Sent, Error> {
        let (tx, coins) = (&psbt.unsigned_tx, spent_outputs(psbt));
        let verdict = self.ask(tx, &coins).await?;
        if verdict == Sent::Accepted || verdict.is_too_cheap() {
            return Ok(verdict);
        }
        // The wallet has a transaction's change before its commit, and so before bitcoind.
        let ancestors = block_in_place(|| self.wallet.unconfirmed_ancestors(tx));
        self.calls.committed().await?;
        // The mempool usually has all but the parents.
        let mut has_all = true;
        for parent in block_in_place(|| self.wallet.unconfirmed_parents(tx)) {
            has_all &= self.send(&parent).await? == Sent::Accepted;
        }
        if !has_all {
            for ancestor in &ancestors {
                self.send(ancestor).await?;
            }
        }
        self.ask(tx, &coins).await
    }

    /// Returns the coins to blame for a rejection, if there are any.
    async fn unusable(&self, psbt: &Psbt) -> Result<Vec<OutPoint>, Error> {
        let tx = &psbt.unsigned_tx;
        let mut unusable = Vec::new();
        let mut others = Vec::new();
        for (input, coin) in tx.input.iter().zip(spent_outputs(psbt)) {
            let outpoint = input.previous_output;
            if self.wallet.has_spend_of(outpoint) {
                // A preview holds no coins, so another transaction can take them meanwhile.
                unusable.push(outpoint);
            } else if self.wallet.is_unconfirmed(outpoint.txid) {
                let output = vec![TxOut::minimal_non_dust(coin.script_pubkey.clone())];
                let alone = Transaction { input: vec![input.clone()], output, ..*tx };
                let value = coin.value;
                match self.ask(&alone, &[coin]).await? {
                    Sent::Accepted => others.push((value, outpoint)),
                    Sent::Rejected(_) => unusable.push(outpoint),
                }
            }
        }
        if unusable.is_empty() {
            // Each coin could pay alone, but the whole transaction makes the cluster too large.
            unusable.extend(others.into_iter().min().map(|(_, smallest)| smallest));
        }
        Ok(unusable)
    }

    async fn ask(&self, tx: &Transaction, coins: &[TxOut]) -> Result<Sent, Error> {
        // Each caller copies this large future, which would fill the stack of a debug build.
        Box::pin(self.bitcoind.would_accept_once_signed(tx, coins)).await.map_err(unavailable)
    }

    async fn send(&self, tx: &Transaction) -> Result<Sent, Error> {
        let verdict = self.bitcoind.send(std::slice::from_ref(tx)).await.map_err(unavailable)?.pop();
        verdict.ok_or_else(|| Error::unavailable("bitcoind gave no verdict"))
    }
}

pub fn unavailable(error: io::Error) -> Error {
    Error::unavailable(format!("bitcoind is unavailable: {error}"))
}

fn rejected(verdict: &Sent, why: &str) -> Error {
    let remedy = match verdict.is_too_cheap() {
        true => ": choose a higher fee rate, such as that of `holdfast wallet quote --blocks 2`",
        false => "",
    };
    Error::misuse("transaction", format!("bitcoind would reject it: {why}{remedy}"))
}

fn spent_outputs(psbt: &Psbt) -> Vec<TxOut> {
    psbt.inputs.iter().filter_map(|input| input.witness_utxo.clone()).collect()
}
