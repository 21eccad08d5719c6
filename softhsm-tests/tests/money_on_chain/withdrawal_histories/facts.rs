//! What the judge knows without asking the node: all signed transactions, bitcoind's blocks and mempool, and the signer's
//! totals. It uses no code of the wallet, and none of the signer's rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use anyhow::Result;
use bitcoin::{OutPoint, Transaction, TxOut, Txid};
use holdfast_local::Deployment;
use holdfast_proto::{
    identity::Role,
    signer::v1::{GetStatusRequest, Limit, signer_client::SignerClient},
    tls::{self, Credentials},
};
use tonic::transport::Channel;

use super::network;

pub const CAP: &str = "orders-by:gateway";
pub const FEE_BUDGET: &str = "onchain-fees";
pub const ALLOWANCE: &str = "daily-allowance";
/// The confirmations after which no reorganisation is expected.
pub const FINAL: u32 = 6;

#[derive(Clone)]
pub struct Facts {
    /// The transactions that the signer has signed, oldest first.
    pub signed: Vec<Txid>,
    /// The signed transactions that a restored backup, a promoted standby or a booted image has lacked.
    pub forgotten: BTreeSet<Txid>,
    /// The signed transactions that fund channels.
    pub fundings: BTreeSet<Txid>,
    /// The transactions that the signer has refused in the current step.
    pub refused: Vec<Transaction>,
    pub mempool: BTreeSet<Txid>,
    /// The mempool's lowest rate, in sat/vB.
    pub floor: f64,
    /// How many connected transactions the mempool takes.
    pub cluster_limit: usize,
    /// Every coin that the wallet has had or could have had, in satoshi.
    pub coins: BTreeMap<OutPoint, u64>,
    /// The signed transactions, and those of payees.
    known: BTreeMap<Txid, Rc<Known>>,
    spenders: BTreeMap<OutPoint, Vec<Txid>>,
    /// For each transaction, the others that spend one of its inputs.
    rivals: BTreeMap<Txid, BTreeSet<Txid>>,
    heights: BTreeMap<Txid, u32>,
    tip: u32,
    limits: Vec<Limit>,
    signer: SignerClient<Channel>,
}

struct Known {
    tx: Transaction,
    /// The transaction itself, and its known ancestors.
    lineage: BTreeSet<Txid>,
}

impl Facts {
    pub async fn new(deployment: &Deployment) -> Result<Self> {
        let operator = deployment.operator().credentials();
        let credentials = Credentials::load(&operator.certificate, &operator.key, &operator.ca)?;
        let mempool = deployment.bitcoind().rpc("getmempoolinfo", &[]).await?;
        Ok(Self {
            signed: Vec::new(),
            forgotten: BTreeSet::new(),
            fundings: BTreeSet::new(),
            refused: Vec::new(),
            mempool: BTreeSet::new(),
            floor: 0.0,
            // Before version 31, Bitcoin Core limits ancestors and descendants instead.
            cluster_limit: mempool["limitclustercount"].as_u64().unwrap_or(25) as usize,
            coins: BTreeMap::new(),
            known: BTreeMap::new(),
            spenders: BTreeMap::new(),
            rivals: BTreeMap::new(),
            heights: BTreeMap::new(),
            tip: deployment.bitcoind().height().await?,
            limits: Vec::new(),
            signer: SignerClient::new(tls::connect_lazy(&deployment.signer().endpoint(), &credentials, Role::Signer)),
        })
    }

    pub async fn refresh(&mut self, deployment: &Deployment) -> Result<()> {
        let bitcoind = deployment.bitcoind();
        for height in self.tip + 1..=bitcoind.height().await? {
            self.heights.extend(bitcoind.transactions_in_block(height).await?.into_iter().map(|txid| (txid, height)));
            self.tip = height;
        }
        self.mempool = bitcoind.mempool().await?.into_iter().collect();
        self.floor = network::floor(bitcoind).await?;
        self.limits = self.signer.get_status(GetStatusRequest {}).await?.into_inner().limits;
        Ok(())
    }

    pub fn add_signed(&mut self, tx: Transaction) {
        let txid = tx.compute_txid();
        if !self.signed.contains(&txid) {
            let change = (0..).zip(&tx.output).filter(|(_, output)| !output.script_pubkey.is_p2wsh());
            self.coins.extend(change.map(|(vout, output)| (OutPoint { txid, vout }, output.value.to_sat())));
            self.signed.push(txid);
            self.add(tx);
        }
    }

    pub fn add(&mut self, tx: Transaction) {
        let txid = tx.compute_txid();
        if self.known.contains_key(&txid) {
            return;
        }
        let mut lineage = BTreeSet::from([txid]);
        for coin in tx.input.iter().map(|input| input.previous_output) {
            lineage.extend(self.known.get(&coin.txid).into_iter().flat_map(|parent| &parent.lineage));
            let spenders = self.spenders.entry(coin).or_default();
            for rival in spenders.iter() {
                self.rivals.entry(txid).or_default().insert(*rival);
                self.rivals.entry(*rival).or_default().insert(txid);
            }
            spenders.push(txid);
        }
        self.known.insert(txid, Rc::new(Known { tx, lineage }));
    }

    pub fn tx(&self, txid: Txid) -> &Transaction {
        &self.known[&txid].tx
    }

    /// The outputs that pay customers.
    pub fn payouts(&self, txid: Txid) -> impl Iterator<Item = &TxOut> {
        let is_funding = self.fundings.contains(&txid);
        self.tx(txid).output.iter().filter(move |output| output.script_pubkey.is_p2wsh() && !is_funding)
    }

    pub fn limit(&self, name: &str) -> &Limit {
        self.limits.iter().find(|limit| limit.name == name).unwrap_or_else(|| panic!("the signer has no limit {name}"))
    }

    pub fn fee_sat(&self, tx: &Transaction) -> u64 {
        let value = |coin: OutPoint| match self.coins.get(&coin) {
            Some(sat) => *sat,
            None => self.tx(coin.txid).output[coin.vout as usize].value.to_sat(),
        };
        let spent: u64 = tx.input.iter().map(|input| value(input.previous_output)).sum();
        spent - tx.output.iter().map(|output| output.value.to_sat()).sum::<u64>()
    }

    pub fn spenders(&self, coin: OutPoint) -> &[Txid] {
        self.spenders.get(&coin).map(Vec::as_slice).unwrap_or_default()
    }

    pub fn confirmations(&self, txid: Txid) -> u32 {
        self.heights.get(&txid).map_or(0, |height| self.tip + 1 - height)
    }

    /// Whether `one` was signed before `other`.
    pub fn is_older(&self, one: Txid, other: Txid) -> bool {
        self.signed.iter().take_while(|txid| **txid != other).any(|txid| *txid == one)
    }

    /// Whether bitcoind has the transaction, and each coin that it spends is one of these.
    pub fn is_public_spend_of(&self, txid: Txid, coins: &BTreeMap<OutPoint, u64>) -> bool {
        self.is_public(txid) && self.tx(txid).input.iter().all(|input| coins.contains_key(&input.previous_output))
    }

    pub fn is_confirmed(&self, txid: Txid) -> bool {
        self.heights.contains_key(&txid)
    }

    /// Whether the transaction is in a block or in the mempool.
    pub fn is_public(&self, txid: Txid) -> bool {
        self.is_confirmed(txid) || self.mempool.contains(&txid)
    }

    /// Whether the transaction is unconfirmed, and a miner could still take it.
    pub fn is_open(&self, txid: Txid) -> bool {
        !self.is_confirmed(txid) && self.dead_for(txid) == 0
    }

    /// For how many blocks the chain has ruled the transaction out.
    pub fn dead_for(&self, txid: Txid) -> u32 {
        self.enemies(txid).map(|enemy| self.confirmations(enemy)).max().unwrap_or(0)
    }

    /// The transactions that share an input with this one, or with one of its ancestors.
    pub fn enemies(&self, txid: Txid) -> impl Iterator<Item = Txid> {
        self.known[&txid].lineage.iter().flat_map(|member| self.rivals(*member))
    }

    /// The transactions that share an input with this one.
    pub fn rivals(&self, txid: Txid) -> impl Iterator<Item = Txid> {
        self.rivals.get(&txid).into_iter().flatten().copied()
    }

    /// Whether no block chain can contain both.
    pub fn conflict(&self, one: Txid, other: Txid) -> bool {
        self.enemies(one).any(|enemy| self.known[&other].lineage.contains(&enemy))
    }

    /// A signed transaction and its unconfirmed ancestors, parents first.
    pub fn package(&self, txid: Txid) -> Vec<Txid> {
        let lineage = &self.known[&txid].lineage;
        self.signed.iter().copied().filter(|member| lineage.contains(member) && !self.is_confirmed(*member)).collect()
    }

    /// The transaction, and all that spends connect to it through `is_member`.
    pub fn cluster(&self, txid: Txid, is_member: impl Fn(Txid) -> bool) -> BTreeSet<Txid> {
        let mut cluster = BTreeSet::from([txid]);
        let mut unvisited = vec![txid];
        while let Some(txid) = unvisited.pop() {
            let tx = self.tx(txid);
            let parents = tx.input.iter().map(|input| input.previous_output.txid);
            let children = (0..tx.output.len() as u32).flat_map(|vout| self.spenders(OutPoint { txid, vout })).copied();
            for next in parents.chain(children) {
                if self.known.contains_key(&next) && is_member(next) && cluster.insert(next) {
                    unvisited.push(next);
                }
            }
        }
        cluster
    }

    /// One line about the mempool, the unconfirmed transactions and the signer's totals, to explain a finding.
    pub fn summary(&self) -> String {
        let open = self.signed.iter().filter(|txid| self.is_open(**txid)).map(|txid| {
            let place = if self.mempool.contains(txid) { "in" } else { "outside" };
            let loss = if self.forgotten.contains(txid) { " and forgotten" } else { "" };
            format!("{:.8} is {place} the mempool{loss}", txid.to_string())
        });
        let totals = [CAP, FEE_BUDGET, ALLOWANCE].map(|name| {
            let Limit { used_sat, limit_sat, .. } = self.limit(name);
            format!("{name} has used {used_sat} of {limit_sat} sat")
        });
        let parts: Vec<_> = open.chain(totals).collect();
        format!("at height {}, the floor is {:.1} sat/vB; {}", self.tip, self.floor, parts.join("; "))
    }

    /// One line about a signed transaction, for the history's log.
    pub fn describe(&self, txid: Txid) -> String {
        let tx = self.tx(txid);
        let inputs = tx.input.iter().take(4).map(|input| input.previous_output);
        let inputs: Vec<_> = inputs.map(|coin| format!("{:.8}:{}", coin.txid.to_string(), coin.vout)).collect();
        let outputs: Vec<_> = tx.output.iter().map(|output| output.value.to_sat()).collect();
        let rate = self.fee_sat(tx) / tx.vsize() as u64;
        format!(
            "{:.8} at {rate} sat/vB: {} inputs ({}) pay {outputs:?}",
            txid.to_string(),
            tx.input.len(),
            inputs.join(" ")
        )
    }
}
