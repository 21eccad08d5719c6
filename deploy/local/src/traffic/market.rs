//! The main network's market for block space, on real bitcoinds: strangers who compete for it, mempools that evict, estimates
//! that follow, and a miner who takes only what pays.

pub mod miner;

use std::collections::{HashMap, VecDeque};

use anyhow::{Context, Result, bail};
use bitcoin::{
    Address, Amount, Network, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Txid, Witness,
    absolute::LockTime, consensus::encode::serialize_hex, opcodes::OP_TRUE, script::PushBytesBuf, transaction::Version,
};
use futures::future::join_all;
use serde_json::json;

use crate::{Bitcoind, Deployment};

const COINS: usize = 300;
/// Pays for a large transaction at 500 sat/vB.
const COIN: Amount = Amount::from_sat(60_000_000);
/// The data in a large transaction. Ten of them fill a block, and fifty a mempool.
const LARGE: usize = 99_000;
/// Bitcoin Core needs some fifteen transactions at a rate before it estimates that rate.
const WITNESSES: usize = 20;
/// Why a mempool may refuse a stranger's transaction. It is full, or it has an evicted spend of the same coin again, because a
/// killed bitcoind loads the mempool of its last orderly stop.
const REFUSALS: [&str; 3] = ["mempool full", "min fee not met", "rejecting replacement"];

/// Rates are in sat/vB.
pub struct Market<'a> {
    deployment: &'a Deployment,
    price: u64,
    full_blocks: bool,
    /// The strangers' confirmed coins. Only transactions that spend such coins count for estimates.
    coins: VecDeque<(OutPoint, Amount)>,
    /// Their unconfirmed transactions, each with the coin that it spends and what is left of it.
    waiting: HashMap<Txid, ((OutPoint, Amount), Amount)>,
}

impl<'a> Market<'a> {
    /// Restarts all bitcoinds with the smallest mempool, and mines until they estimate `price`.
    pub async fn open(deployment: &'a Deployment, price: u64) -> Result<Self> {
        let mut market =
            Self { deployment, price, full_blocks: false, coins: VecDeque::new(), waiting: HashMap::new() };
        let address = Address::from_script(&anybody().to_p2wsh(), Network::Regtest)?;
        for _ in 0..COINS / 100 {
            let txid = deployment.bitcoind().pay(&vec![(address.clone(), COIN); 100]).await?;
            market.coins.extend((0..100).map(|vout| (OutPoint { txid, vout }, COIN)));
        }
        deployment.bitcoind().mine(1).await?;
        market.spread().await?;
        market.before_restart().await?;
        for bitcoind in market.bitcoinds() {
            bitcoind.reconfigure(&["maxmempool=5", "datacarriersize=100000"]).await?;
        }
        market.settle().await?;
        Ok(market)
    }

    /// From now on, a block takes only what pays `price`, and mempools only what pays more than `floor`. The estimates follow
    /// over the next blocks, as they do on the main network.
    pub async fn spike(&mut self, price: u64, floor: u64) -> Result<()> {
        self.price = price;
        while self.floors().await?.iter().any(|lowest| *lowest < floor as f64) {
            self.offer(floor, LARGE).await?;
        }
        // Estimates rise only when transactions are seen to wait.
        for _ in 0..4 * WITNESSES {
            self.offer(floor.midpoint(price), 0).await?;
        }
        for _ in 0..WITNESSES {
            self.offer(price, 0).await?;
        }
        Ok(())
    }

    /// Ends a spike, and mines until the estimates are `price`. Mempools take days to forget a spike, so the bitcoinds restart
    /// with empty ones.
    pub async fn calm(&mut self, price: u64) -> Result<()> {
        self.price = price;
        self.before_restart().await?;
        let running = self.bitcoinds();
        running.iter().try_for_each(|bitcoind| bitcoind.stop())?;
        for bitcoind in running {
            bitcoind.forget_market()?;
            bitcoind.start().await?;
        }
        self.coins.extend(self.waiting.drain().map(|(_, (spent, _))| spent));
        self.settle().await
    }

    /// Ends a spike slowly: from now on a block takes what pays `price`, and mempools keep their floor.
    pub async fn ease(&mut self, price: u64) -> Result<()> {
        self.price = price;
        // Strangers whom every mempool has evicted get their coins back.
        let mut kept = Vec::new();
        for bitcoind in self.bitcoinds() {
            kept.extend(bitcoind.mempool().await?);
        }
        self.coins.extend(self.waiting.extract_if(|txid, _| !kept.contains(txid)).map(|(_, (spent, _))| spent));
        Ok(())
    }

    /// An `ldk-node` that loses its bitcoind between two blocks of one poll never follows the chain again.
    pub async fn before_restart(&self) -> Result<()> {
        for counterparty in self.deployment.counterparties() {
            // The first call may only join a poll that began before the newest block.
            counterparty.sync().await?;
            counterparty.sync().await?;
        }
        Ok(())
    }

    /// Whether strangers fill each block up to the consensus limit. That takes a few seconds a block.
    pub fn full_blocks(&mut self, full: bool) {
        self.full_blocks = full;
    }

    /// Mines blocks. It does not wait for the Lightning nodes; [`Deployment::synced`] does.
    pub async fn mine(&mut self, blocks: u32) -> Result<()> {
        for _ in 0..blocks {
            self.mine_with(&[]).await?;
        }
        Ok(())
    }

    /// Mines blocks that take nothing from the mempool. That is much quicker.
    pub async fn pass(&self, blocks: u32) -> Result<()> {
        for _ in 0..blocks {
            miner::mine_only(self.deployment.bitcoind(), &[]).await?;
        }
        self.spread().await
    }

    /// Mines a block that also has these transactions, whatever they pay.
    pub async fn mine_with(&mut self, favoured: &[Transaction]) -> Result<()> {
        for _ in 0..2 {
            self.offer(self.price, 0).await?;
        }
        for _ in 0..if self.full_blocks { 10 } else { 0 } {
            self.offer(self.price, LARGE).await?;
        }
        for txid in miner::mine(self.deployment.bitcoind(), self.price, favoured).await? {
            if let Some((_, left)) = self.waiting.remove(&txid) {
                self.coins.push_back((OutPoint { txid, vout: 0 }, left));
            }
        }
        self.spread().await
    }

    /// Mines until every bitcoind estimates the price for six and for twelve blocks.
    pub async fn settle(&mut self) -> Result<()> {
        let mut estimates = Vec::new();
        for _ in 0..40 {
            estimates.clear();
            for bitcoind in self.bitcoinds() {
                for blocks in [6, 12] {
                    let answer = bitcoind.rpc("estimatesmartfee", &[json!(blocks)]).await?;
                    estimates.push(answer["feerate"].as_f64().map(sat_per_vb));
                }
            }
            if estimates.iter().all(|rate| rate.is_some_and(|rate| (rate / self.price as f64 - 1.0).abs() < 0.1)) {
                return Ok(());
            }
            for _ in 0..WITNESSES / 4 {
                self.offer(self.price, 0).await?;
            }
            self.mine(1).await?;
        }
        bail!("the estimates are {estimates:?}, not {} sat/vB", self.price)
    }

    /// The lowest rate that each running bitcoind accepts.
    pub async fn floors(&self) -> Result<Vec<f64>> {
        let mut floors = Vec::new();
        for bitcoind in self.bitcoinds() {
            let info = bitcoind.rpc("getmempoolinfo", &[]).await?;
            floors.push(sat_per_vb(info["mempoolminfee"].as_f64().context("mempoolminfee")?));
        }
        Ok(floors)
    }

    /// A stranger sends a transaction with `data` bytes of ballast to all bitcoinds. A full mempool may refuse it.
    async fn offer(&mut self, rate: u64, data: usize) -> Result<()> {
        let (outpoint, value) = self.coins.pop_front().context("the strangers have no confirmed coins left")?;
        let mut tx = Transaction {
            version: Version::TWO,
            lock_time: LockTime::ZERO,
            input: vec![TxIn {
                previous_output: outpoint,
                sequence: Sequence::ENABLE_RBF_NO_LOCKTIME,
                witness: Witness::from_slice(&[anybody()]),
                ..TxIn::default()
            }],
            output: vec![TxOut { value, script_pubkey: anybody().to_p2wsh() }],
        };
        if data > 0 {
            let script_pubkey = ScriptBuf::new_op_return(PushBytesBuf::try_from(vec![0; data])?);
            tx.output.push(TxOut { value: Amount::ZERO, script_pubkey });
        }
        let fee = Amount::from_sat(rate * tx.vsize() as u64);
        tx.output[0].value = value.checked_sub(fee).with_context(|| format!("a stranger cannot pay {fee}"))?;
        let parameters = [json!(serialize_hex(&tx))];
        let bitcoinds = self.bitcoinds();
        for answer in join_all(bitcoinds.iter().map(|bitcoind| bitcoind.rpc("sendrawtransaction", &parameters))).await {
            match answer {
                Err(error) if !REFUSALS.iter().any(|why| format!("{error:#}").contains(why)) => {
                    return Err(error);
                }
                _ => {}
            }
        }
        self.waiting.insert(tx.compute_txid(), ((outpoint, value), tx.output[0].value));
        Ok(())
    }

    /// Waits until all bitcoinds have the miner's tip.
    async fn spread(&self) -> Result<()> {
        for bitcoind in self.bitcoinds().into_iter().skip(1) {
            bitcoind.caught_up_with(self.deployment.bitcoind()).await?;
        }
        Ok(())
    }

    /// The miner's bitcoind, and the others that run.
    fn bitcoinds(&self) -> Vec<&'a Bitcoind> {
        let miner = self.deployment.bitcoind();
        let others = self.deployment.bitcoinds().iter().filter(|other| other.url() != miner.url());
        [miner].into_iter().chain(others.filter(|other| other.process().is_running())).collect()
    }
}

/// A script that anybody can satisfy, so that strangers need not sign.
fn anybody() -> ScriptBuf {
    ScriptBuf::builder().push_opcode(OP_TRUE).into_script()
}

fn sat_per_vb(btc_per_kvb: f64) -> f64 {
    btc_per_kvb * 100_000.0
}
