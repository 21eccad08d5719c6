//! The steps that pay into and out of the wallet.

use anyhow::{Context, Result};
use bitcoin::{Address, Amount, Transaction, consensus::encode::serialize_hex};
use holdfast_local::Probe;
use holdfast_softhsm_tests::{PROMPT, onchain::output_of};
use serde_json::json;

use super::{History, field, judge::elsewhere, waste::HIGHEST_SAT_PER_VB};
use crate::money_on_chain::double_spends::{senders_address, spend};

impl History<'_> {
    pub async fn deposit(&mut self, sat: u64) -> Result<()> {
        let txid =
            self.scene.bitcoind().pay(&[(self.new_address(sat.is_multiple_of(2))?, Amount::from_sat(sat))]).await?;
        self.judge.deposits.push((txid, sat));
        Ok(())
    }

    /// The sender replaces a deposit that the node has seen, in the mempool or in a block. They pay less, or nothing.
    pub async fn replace_deposit(&mut self, sat: u64) -> Result<()> {
        const FEE_SAT: u64 = 5000;
        let (scene, bitcoind, ours) = (self.scene, self.scene.bitcoind(), self.new_address(sat.is_multiple_of(2))?);
        let publish = async |tx: &Transaction| bitcoind.rpc("sendrawtransaction", &[json!(serialize_hex(tx))]).await;
        let source = bitcoind.pay(&[(senders_address(), Amount::from_sat(sat))]).await?;
        let coin = (output_of(&bitcoind.unconfirmed(source).await?, sat), sat);
        publish(&spend(coin, &ours, 1000)).await?;
        if self.rng.bool() {
            scene.mine(1).await?;
            self.judge.wallet_agrees().await?;
            bitcoind.reorganise(1).await?;
            scene.synced().await?;
        } else {
            let is_seen = async || {
                let query = "SELECT FROM holdfast_public.deposits WHERE address = $1";
                let rows = scene.postgres().client().await?.query(query, &[&ours.to_string()]).await?;
                Ok(Probe::when(!rows.is_empty(), (), || "it has no row".into()))
            };
            scene.wait_for("the node to see a deposit", PROMPT, is_seen).await?;
        }
        let is_ours = self.rng.bool();
        let replacement = spend(coin, &if is_ours { ours } else { senders_address() }, FEE_SAT);
        publish(&replacement).await?;
        self.judge.deposits.extend(is_ours.then(|| (replacement.compute_txid(), sat - FEE_SAT)));
        Ok(())
    }

    /// Returns the txid, unless the node refuses.
    pub fn withdraw(&mut self, sat: u64) -> Option<String> {
        self.withdrawal = Some((sat, self.new_key()));
        self.judge.withdrawals_sat.push(sat);
        self.repeat_withdrawal()
    }

    pub fn repeat_withdrawal(&self) -> Option<String> {
        let (sat, key) = self.withdrawal.as_ref()?;
        field(&self.twice(&["wallet", "send", &elsewhere().to_string(), &format!("{sat}sat")], key), "txid")
    }

    pub fn bump(&mut self, sat: u64) {
        let rate = self.rng.u32(5..HIGHEST_SAT_PER_VB).to_string();
        if let Some(txid) = self.withdraw(sat) {
            self.scene.cli(&["wallet", "bump", &txid, "--fee-rate", &rate]);
        }
    }

    pub fn new_address(&self, taproot: bool) -> Result<Address> {
        let answer = if taproot { self.scene.ok(&["address", "--taproot"]) } else { self.scene.ok(&["address"]) };
        Ok(answer["address"].as_str().context("an address")?.parse::<Address<_>>()?.assume_checked())
    }
}
