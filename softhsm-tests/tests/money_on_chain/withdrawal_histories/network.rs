//! The other users of Bitcoin: strangers who fill the mempool, and payees who spend their money at once.
//!
//! bitcoind limits the memory of its mempool, and a witness item of one byte takes some 56 bytes there. So 250 kB of
//! transactions with many such items fill the smallest mempool, and a spike is cheap for all programs that read it.

use anyhow::{Context, Result, ensure};
use bitcoin::{
    Address, Amount, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Witness,
    absolute::LockTime,
    consensus::encode::serialize_hex,
    opcodes::{
        OP_TRUE,
        all::{OP_2DROP, OP_DROP},
    },
    secp256k1::{Secp256k1, SecretKey},
    taproot::{LeafVersion, TaprootSpendInfo},
    transaction::Version,
};
use holdfast_local::Bitcoind;
use serde_json::json;

use super::steps::{Payment, Rate};

/// How Bitcoin Core rejects one connected transaction too many, since version 31 and before.
pub const CLUSTER_FULL: [&str; 2] = ["too-large-cluster", "too-long-mempool-chain"];

const STRANGERS: u32 = 100;
const STRANGERS_COIN: Amount = Amount::from_sat(1_000_000);
/// A script's stack may have 1,000 items.
const WITNESS_ITEMS: usize = 998;
const CALM_FLOOR: u64 = 1;
const CALM_PRICE: u64 = 5;

/// Rates are in sat/vB.
pub struct Network<'a> {
    bitcoind: &'a Bitcoind,
    /// The strangers' coins. Their transactions never confirm, so each spike spends these again.
    coins: Vec<OutPoint>,
    witness: Witness,
    floor: u64,
    /// The lowest rate that miners take.
    pub price: u64,
}

impl<'a> Network<'a> {
    /// Restarts bitcoind with the smallest mempool.
    pub async fn new(bitcoind: &'a Bitcoind) -> Result<Self> {
        bitcoind.reconfigure(&["maxmempool=5"]).await?;
        let secp = Secp256k1::new();
        let (key, _) = SecretKey::from_slice(&[1; 32])?.x_only_public_key(&secp);
        let mut script = ScriptBuf::from_bytes(vec![OP_2DROP.to_u8(); WITNESS_ITEMS / 2]);
        script.push_opcode(OP_TRUE);
        let tree = TaprootSpendInfo::with_huffman_tree(&secp, key, [(1, script.clone())])?;
        let mut witness = Witness::from_slice(&[[1u8]; WITNESS_ITEMS]);
        witness.push(script.as_bytes());
        witness.push(tree.control_block(&(script, LeafVersion::TapScript)).context("the only leaf")?.serialize());

        let address = Address::p2tr_tweaked(tree.output_key(), bitcoin::Network::Regtest);
        let txid = bitcoind.pay(&vec![(address, STRANGERS_COIN); STRANGERS as usize]).await?;
        bitcoind.mine(1).await?;
        let coins = (0..STRANGERS).map(|vout| OutPoint { txid, vout }).collect();
        Ok(Self { bitcoind, coins, witness, floor: CALM_FLOOR, price: CALM_PRICE })
    }

    pub fn rate(&self, rate: Rate) -> u64 {
        match rate {
            Rate::Lowest => CALM_FLOOR + 1,
            Rate::Floor => self.floor + 2,
            Rate::Price(more) => self.price + more,
        }
    }

    pub async fn spike(&mut self, rise: u64) -> Result<()> {
        self.floor += rise;
        self.price = 2 * self.floor;
        for coin in &self.coins {
            let output = TxOut { value: STRANGERS_COIN, script_pubkey: payees_script(0).to_p2wsh() };
            let tx = spend(*coin, self.witness.clone(), output, self.floor).context("a stranger's fee")?;
            self.offer(&tx, &["mempool full", "min fee not met"]).await?;
        }
        let floor = floor(self.bitcoind).await?;
        ensure!(floor >= self.floor as f64, "the mempool is not full: its floor is {floor} sat/vB");
        Ok(())
    }

    pub async fn calm(&mut self) -> Result<()> {
        self.floor = CALM_FLOOR;
        self.price = CALM_PRICE;
        self.bitcoind.forget_mempool().await
    }

    /// Sends a chain of up to `count` transactions, and returns those that bitcoind has taken.
    pub async fn spend_payment(
        &self,
        mut coin: OutPoint,
        payment: Payment,
        count: usize,
        rate: Rate,
    ) -> Result<Vec<Transaction>> {
        let witness = Witness::from_slice(&[payees_script(payment.payee)]);
        let mut output = payment.output();
        let mut chain = Vec::new();
        while chain.len() < count
            && let Some(tx) = spend(coin, witness.clone(), output.clone(), self.rate(rate))
            // The last reason means that the node has just broadcast another version of the withdrawal again.
            && self.offer(&tx, &[&CLUSTER_FULL[..], &["missingorspent"]].concat()).await?
        {
            coin = OutPoint::new(tx.compute_txid(), 0);
            output = tx.output[0].clone();
            chain.push(tx);
        }
        Ok(chain)
    }

    /// Returns false if bitcoind rejects the transaction for an `expected` reason.
    async fn offer(&self, tx: &Transaction, expected: &[&str]) -> Result<bool> {
        match self.bitcoind.rpc("sendrawtransaction", &[json!(serialize_hex(tx))]).await {
            Err(error) if expected.iter().any(|why| format!("{error:#}").contains(why)) => Ok(false),
            answer => answer.map(|_| true),
        }
    }
}

impl Payment {
    /// Payees have P2WSH addresses, and the wallet has none.
    pub fn address(&self) -> Address {
        Address::p2wsh(&payees_script(self.payee), bitcoin::Network::Regtest)
    }

    pub fn output(&self) -> TxOut {
        TxOut { value: Amount::from_sat(self.sat), script_pubkey: self.address().script_pubkey() }
    }
}

/// The lowest rate that the mempool accepts, in sat/vB.
pub async fn floor(bitcoind: &Bitcoind) -> Result<f64> {
    Ok(bitcoind.rpc("getmempoolinfo", &[]).await?["mempoolminfee"].as_f64().context("mempoolminfee")? * 1e5)
}

/// A script that differs for each payee, and needs no signature.
fn payees_script(payee: u32) -> ScriptBuf {
    ScriptBuf::builder().push_int(payee.into()).push_opcode(OP_DROP).push_opcode(OP_TRUE).into_script()
}

/// Takes the fee from `output`. Returns `None` if that would leave dust.
fn spend(coin: OutPoint, witness: Witness, output: TxOut, rate: u64) -> Option<Transaction> {
    let dust = output.script_pubkey.minimal_non_dust();
    let input = TxIn { previous_output: coin, sequence: Sequence::ENABLE_RBF_NO_LOCKTIME, witness, ..TxIn::default() };
    let mut tx =
        Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![input], output: vec![output] };
    let fee = Amount::from_sat(rate * tx.vsize() as u64);
    tx.output[0].value = tx.output[0].value.checked_sub(fee).filter(|left| *left >= dust)?;
    Some(tx)
}
