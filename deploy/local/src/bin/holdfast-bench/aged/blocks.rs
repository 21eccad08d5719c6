//! Mines deposits to our node, and blocks that strangers fill with ordinary transactions.

use std::collections::VecDeque;

use anyhow::{Context, Result};
use bitcoin::{
    Address, Amount, Network, OutPoint, ScriptBuf, Transaction, TxIn, TxOut, Witness,
    absolute::LockTime,
    bip32::{ChildNumber, Xpub},
    consensus::encode::serialize_hex,
    opcodes::all::{OP_2DROP, OP_PUSHNUM_1},
    secp256k1::SECP256K1,
    transaction::Version,
};
use holdfast_local::Deployment;
use holdfast_proto::node::v1;
use serde_json::json;

/// With two inputs and two outputs each, they reach the weight limit.
const IN_FULL_BLOCK: u32 = 4000;
const COINS: u64 = 2 * IN_FULL_BLOCK as u64 + 100;
const COIN: Amount = Amount::from_sat(400_000);
const DEPOSIT: Amount = Amount::from_sat(10_000);

pub struct Miner<'a> {
    deployment: &'a Deployment,
    /// The parent key of our node's addresses.
    ours: Xpub,
    /// One address in this many gets a deposit.
    stride: u32,
    deposits: u32,
    coins: VecDeque<(OutPoint, Amount)>,
    mined: Vec<Transaction>,
}

impl<'a> Miner<'a> {
    pub async fn new(deployment: &'a Deployment, stride: u32) -> Result<Self> {
        let (_, mut client) = deployment.leader().await?;
        let descriptor = client.get_descriptors(v1::GetDescriptorsRequest {}).await?.into_inner().receive;
        let account = descriptor.split([']', '(', '/']).find(|part| part.starts_with("tpub"));
        let ours = account.context("the wallet's key")?.parse::<Xpub>()?.ckd_pub(SECP256K1, ChildNumber::from(0))?;
        let anybody = Address::p2wsh(&anybody(), Network::Regtest);
        let txid = deployment.bitcoind().pay(&[(anybody, COIN * COINS)]).await?;
        deployment.mine(1).await?;
        let coins = [(OutPoint { txid, vout: 0 }, COIN * COINS)].into();
        let mut miner = Self { deployment, ours, stride, deposits: 0, coins, mined: Vec::new() };
        miner.spend(1, None, COINS)?;
        miner.mine(0, false).await?;
        Ok(miner)
    }

    /// Mines a block, and waits until all nodes have it.
    pub async fn mine(&mut self, deposits: u32, is_full: bool) -> Result<()> {
        for _ in 0..deposits {
            self.deposits += 1;
            let key = self.ours.ckd_pub(SECP256K1, ChildNumber::from(self.deposits * self.stride - 1))?;
            let script_pubkey = ScriptBuf::new_p2wpkh(&key.to_pub().wpubkey_hash());
            self.spend(1, Some(TxOut { value: DEPOSIT, script_pubkey }), 1)?;
        }
        for _ in 0..if is_full { IN_FULL_BLOCK } else { 0 } {
            self.spend(2, None, 2)?;
        }
        let transactions: Vec<String> = self.mined.drain(..).map(|tx| serialize_hex(&tx)).collect();
        let nobody = Address::p2wsh(&ScriptBuf::new_op_return([]), Network::Regtest).to_string();
        self.deployment.bitcoind().rpc("generateblock", &[json!(nobody), json!(transactions)]).await?;
        self.deployment.synced().await
    }

    /// Spends the oldest coins on a payment and on new coins.
    fn spend(&mut self, inputs: usize, payment: Option<TxOut>, coins: u64) -> Result<()> {
        let spent: Vec<_> = self.coins.drain(..inputs).collect();
        let paid = payment.as_ref().map_or(Amount::ZERO, |payment| payment.value);
        let left =
            spent.iter().map(|(_, value)| *value).sum::<Amount>().checked_sub(paid).context("a coin is used up")?;
        let coin = TxOut { value: left / coins, script_pubkey: anybody().to_p2wsh() };
        // As large as a signature and a key.
        let witness = Witness::from_slice(&[&[1; 72][..], &[2; 33], anybody().as_bytes()]);
        let input = |(previous_output, _)| TxIn { previous_output, witness: witness.clone(), ..TxIn::default() };
        let tx = Transaction {
            version: Version::TWO,
            lock_time: LockTime::ZERO,
            input: spent.into_iter().map(input).collect(),
            output: std::iter::repeat_n(coin, coins as usize).chain(payment).collect(),
        };
        let txid = tx.compute_txid();
        self.coins.extend((0..coins as u32).map(|vout| (OutPoint { txid, vout }, left / coins)));
        self.mined.push(tx);
        Ok(())
    }
}

/// A script that anybody can satisfy, so that strangers need not sign.
fn anybody() -> ScriptBuf {
    ScriptBuf::builder().push_opcode(OP_2DROP).push_opcode(OP_PUSHNUM_1).into_script()
}
