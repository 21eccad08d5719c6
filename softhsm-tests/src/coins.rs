//! Asks bitcoind which coins exist, and waits until a coin is spent.

use anyhow::{Result, ensure};
use bitcoin::OutPoint;
use holdfast_local::{Bitcoind, Probe, wait::wait_for};
use serde_json::{Value, json};

use crate::{PROMPT, Scene};

impl Scene {
    /// Waits for a transaction that spends `coin` and mines it, unless a block has spent the coin already. It does not
    /// wait for the nodes to see the block.
    pub async fn see_spent(&self, what: &str, coin: OutPoint) -> Result<()> {
        if self.bitcoind().is_unspent(coin).await? {
            self.unconfirmed_spender(what, coin).await?;
            self.bitcoind().mine(1).await?;
            ensure!(!self.bitcoind().is_unspent(coin).await?, "the block lacks {what}");
        }
        Ok(())
    }
}

/// Returns the answer of `scantxoutset`. bitcoind runs one scan at a time, and signers and replicas scan too.
pub async fn scan(bitcoind: &Bitcoind, descriptors: Value) -> Result<Value> {
    let parameters = [json!("start"), descriptors];
    wait_for("bitcoind to end another scan", PROMPT, async || match bitcoind.rpc("scantxoutset", &parameters).await {
        Err(error) if format!("{error:#}").contains("Scan already in progress") => Ok(Probe::Waiting("it runs".into())),
        answer => answer.map(Probe::Ready),
    })
    .await
}
