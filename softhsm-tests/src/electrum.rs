//! A cold wallet that shares no Bitcoin library with the node but libsecp256k1.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result};
use bitcoin::{Address, Amount, Txid, address::NetworkUnchecked, consensus::encode::serialize_hex};
use holdfast_local::Deployment;
use serde_json::{Value, json};
use tokio::task::block_in_place;

const SCRIPT: &str = include_str!("../../deploy/local/scripts/electrum/cold_wallet.py");

pub struct Electrum(Child);

impl Electrum {
    /// Its one coin is unconfirmed.
    pub async fn with_coin(deployment: &Deployment, sat: u64) -> Result<Self> {
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-c", SCRIPT]).arg(deployment.folder().join("electrum"));
        let mut this = Self(python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let address: Address<NetworkUnchecked> = this.ask("address", json!(10))?.parse()?;
        let txid = deployment.bitcoind().pay(&[(address.assume_checked(), Amount::from_sat(sat))]).await?;
        this.see(deployment, txid).await?;
        Ok(this)
    }

    /// Shows it a transaction once the mempool has that, and returns its balance in satoshi.
    pub async fn see(&mut self, deployment: &Deployment, txid: Txid) -> Result<i64> {
        let bitcoind = deployment.bitcoind();
        deployment.explain(bitcoind.has_unconfirmed(&[txid]).await)?;
        Ok(self.ask("add", json!(serialize_hex(&bitcoind.unconfirmed(txid).await?)))?.parse()?)
    }

    /// An unsigned PSBT in base64, for pairs of an address and an amount.
    pub fn pay(&mut self, outputs: &Value, fee_sat: i64) -> Result<String> {
        self.ask("pay", json!({ "outputs": outputs, "fee": fee_sat }))
    }

    /// The final transaction, in hex.
    pub fn sign(&mut self, psbt: &str) -> Result<String> {
        self.ask("sign", json!(psbt))
    }

    pub fn ask(&mut self, command: &str, argument: Value) -> Result<String> {
        let (input, output) = self.0.stdin.as_mut().zip(self.0.stdout.as_mut()).context("it has no pipes")?;
        writeln!(input, "{}", Value::Array(vec![command.into(), argument]))?;
        let mut line = String::new();
        block_in_place(|| BufReader::new(output).read_line(&mut line))?;
        serde_json::from_str(&line).with_context(|| format!("Electrum (python3-electrum) has failed at `{command}`"))
    }
}

impl Drop for Electrum {
    fn drop(&mut self) {
        // It ends with its input, which this closes.
        let _ = self.0.wait();
    }
}
