//! Real bitcoinds, and the replica's client for them without a replica around it.

use std::{ops::Deref, sync::Arc};

use bitcoin::{
    Address, Amount, OutPoint, ScriptBuf, Transaction, TxIn, TxOut, Txid, Witness, absolute::LockTime,
    transaction::Version,
};
use holdfast_chain::{self as chain, BitcoindAuth, Endpoint};
use holdfast_local::{Bitcoind, Deployment, Probe};
use holdfast_softhsm_tests::{PROMPT, Turn};
use tokio::runtime::Handle;

pub struct Network {
    deployment: Deployment,
    _turn: Turn,
}

impl Network {
    pub async fn start(bitcoinds: usize) -> Self {
        let turn = tokio::task::spawn_blocking(Turn::take).await.unwrap().unwrap();
        let deployment = Deployment::builder().bitcoinds(bitcoinds).durable(false).infrastructure().await.unwrap();
        Self { deployment, _turn: turn }
    }

    /// A client of a new node, once all its bitcoinds are well.
    pub async fn client(&self, endpoints: &[Endpoint]) -> Arc<chain::Bitcoind> {
        let client = start_client(endpoints);
        client.resume(None);
        self.all_well(&client).await;
        client
    }

    pub async fn all_well(&self, client: &chain::Bitcoind) {
        let well = async || {
            let (status, height) = (client.status(), self.bitcoind().height().await?);
            let all = status.endpoints.iter().all(|one| one.trouble.is_none() && one.height == Some(height));
            Ok(Probe::when(all && status.height == Some(height), (), || format!("{status:?}")))
        };
        self.wait_for("all bitcoinds to be well", PROMPT, well).await.unwrap();
    }

    pub async fn says(&self, client: &chain::Bitcoind, index: usize, words: &str) {
        let said = async || {
            let trouble = client.status().endpoints[index].trouble.clone().unwrap_or_default();
            Ok(Probe::when(trouble.contains(words), (), || trouble))
        };
        self.wait_for(&format!("a bitcoind's status to say `{words}`"), PROMPT, said).await.unwrap();
    }

    /// Waits until the client's tip has the height of the miner's.
    pub async fn follows(&self, client: &chain::Bitcoind) {
        let followed = async || {
            let (ours, theirs) = (client.height().await.ok(), self.bitcoind().height().await?);
            Ok(Probe::when(ours == Some(theirs), (), || format!("{ours:?} of {theirs}: {:?}", client.status())))
        };
        self.wait_for("the client to follow the chain", PROMPT, followed).await.unwrap();
    }

    /// Confirmed coins of [`COIN`] that anybody can spend.
    pub async fn coins(&self, count: u32) -> impl Iterator<Item = OutPoint> + use<> {
        let address = Address::p2wsh(&anybody(), bitcoin::Network::Regtest);
        let txid = self.bitcoind().pay(&vec![(address, COIN); count as usize]).await.unwrap();
        self.bitcoind().mine(1).await.unwrap();
        (0..count).map(move |vout| OutPoint::new(txid, vout))
    }
}

impl Deref for Network {
    type Target = Deployment;

    fn deref(&self) -> &Deployment {
        &self.deployment
    }
}

pub const COIN: Amount = Amount::from_sat(5_000_000);

pub fn start_client(endpoints: &[Endpoint]) -> Arc<chain::Bitcoind> {
    Arc::new(chain::Bitcoind::start(bitcoin::Network::Regtest, endpoints, &Handle::current()).unwrap())
}

pub fn endpoint(bitcoind: &Bitcoind, url: impl ToString) -> Endpoint {
    Endpoint {
        url: url.to_string().parse().unwrap(),
        auth: BitcoindAuth::Cookie(bitcoind.cookie_file()),
        ca_file: None,
    }
}

pub fn direct(bitcoind: &Bitcoind) -> Endpoint {
    endpoint(bitcoind, bitcoind.url())
}

/// Spends a coin of anybody's to `outputs` more of them, each of `sat`.
pub fn spend(coin: OutPoint, outputs: usize, sat: u64) -> Transaction {
    let input = TxIn { previous_output: coin, witness: Witness::from_slice(&[anybody()]), ..Default::default() };
    let output = TxOut { value: Amount::from_sat(sat), script_pubkey: anybody().to_p2wsh() };
    Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![input], output: vec![output; outputs] }
}

pub async fn in_mempool(deployment: &Deployment, bitcoind: &Bitcoind, txid: Txid) {
    let there = async || Ok(Probe::when(bitcoind.mempool().await?.contains(&txid), (), || "it is not there".into()));
    deployment.wait_for("a transaction in the mempool", PROMPT, there).await.unwrap();
}

/// Makes the chain long enough, and has `bitcoind` prune its first blocks. Returns the oldest that it keeps.
pub async fn prune(deployment: &Deployment, bitcoind: &Bitcoind) -> u32 {
    bitcoind.reconfigure(&["prune=1", "fastprune=1"]).await.unwrap();
    // bitcoind keeps 288 blocks, and prunes whole files, of some 250 empty blocks with `fastprune`.
    deployment.bitcoind().mine(450).await.unwrap();
    bitcoind.caught_up_with(deployment.bitcoind()).await.unwrap();
    deployment.synced().await.unwrap();
    let last = bitcoind.rpc("pruneblockchain", &[bitcoind.height().await.unwrap().into()]).await.unwrap();
    last.as_u64().unwrap() as u32 + 1
}

/// OP_TRUE
fn anybody() -> ScriptBuf {
    ScriptBuf::from_bytes(vec![0x51])
}
