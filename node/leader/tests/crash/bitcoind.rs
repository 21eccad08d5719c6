//! The product's client of bitcoind, and the simulated chain behind bitcoind's JSON-RPC.
//!
//! The client asks whenever it likes. So that a run repeats, the server shows it new blocks only when the harness says so,
//! and the harness then waits until the client has them.

use std::{
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use bitcoin::{
    BlockHash, Network, OutPoint, Transaction,
    consensus::encode::{deserialize_hex, serialize_hex},
};
use holdfast_chain::{Bitcoind, BitcoindAuth, Endpoint};
use holdfast_fake_bitcoind::{Answer, Blocks, FakeBitcoind};
use lightning_block_sync::BlockSource;
use serde_json::{Value, from_value, json};
use tempfile::TempDir;
use tokio::{
    runtime::{Builder, Runtime},
    sync::Notify,
    time::timeout,
};

use crate::{chain::Chain, rng::aside};

const PATIENCE: Duration = Duration::from_secs(120);

pub struct Bitcoinds {
    pub client: Arc<Bitcoind>,
    pub server: Arc<Server>,
    /// Has the real time, and threads of its own.
    pub runtime: Runtime,
    /// The tip that the client is known to have.
    followed: Mutex<Option<BlockHash>>,
    _fake: FakeBitcoind,
    _cookie: TempDir,
}

pub struct Server {
    chain: Arc<Mutex<Chain>>,
    /// The best chain, as far as the client may know it.
    shown: Mutex<Vec<BlockHash>>,
    /// The transactions that the client has sent, unless the chain knew them.
    pub sent: Mutex<Vec<Transaction>>,
    /// The blocks that the client has asked for.
    pub fetched: Mutex<Vec<BlockHash>>,
    /// Notified by a transaction without outputs.
    pub marked: Notify,
}

impl Bitcoinds {
    pub fn start(chain: &Arc<Mutex<Chain>>) -> Self {
        let (shown, sent, marked) = (Mutex::new(chain.lock().unwrap().hashes()), Mutex::default(), Notify::new());
        let server = Arc::new(Server { chain: chain.clone(), shown, sent, fetched: Mutex::default(), marked });
        aside(|| {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
            let fake = runtime.block_on(FakeBitcoind::start()).unwrap();
            let url = fake.address.to_string().parse().unwrap();
            let serving = server.clone();
            fake.answer(move |method, params| serving.answer(method, params));
            let folder = tempfile::tempdir().unwrap();
            let cookie = folder.path().join("cookie");
            fs::write(&cookie, "user:password").unwrap();
            let endpoint = Endpoint { url, auth: BitcoindAuth::Cookie(cookie), ca_file: None };
            let client = Arc::new(Bitcoind::start(Network::Regtest, &[endpoint], runtime.handle()).unwrap());
            client.resume(None);
            Self { client, server, runtime, followed: Mutex::default(), _fake: fake, _cookie: folder }
        })
    }

    /// Lets the client see the chain as it is now.
    pub fn show(&self) {
        let tip = self.server.chain.lock().unwrap().tip().block_hash;
        if self.followed.lock().unwrap().replace(tip) == Some(tip) {
            return;
        }
        let hashes = self.server.chain.lock().unwrap().hashes();
        *self.server.shown.lock().unwrap() = hashes;
        let has_tip = async {
            while !self.client.get_best_block().await.is_ok_and(|(best, _)| best == tip) {
                self.client.look_for(tip).await;
            }
        };
        let waited = aside(|| self.runtime.block_on(async { timeout(PATIENCE, has_tip).await }));
        waited.unwrap_or_else(|_| panic!("the client does not follow the chain: {:?}", self.client.status()));
    }
}

impl Server {
    /// Without `submitpackage`, the client sends a package's transactions one by one.
    fn answer(&self, method: &str, params: &Value) -> Option<Answer> {
        match method {
            "sendrawtransaction" => return Some(self.submit(deserialize_hex(params[0].as_str().unwrap()).unwrap())),
            // The node tests only transactions with placeholder signatures, and this mempool has no policy.
            "testmempoolaccept" => {
                let verdict = json!({ "allowed": false, "reject-reason": "mempool-script-verify-flag-failed" });
                return Some(Answer::Result(json!([verdict])));
            }
            "gettxspendingprevout" => {
                let chain = self.chain.lock().unwrap();
                let spender = |coin: &Value| {
                    let [txid, vout] = ["txid", "vout"].map(|key| coin[key].clone());
                    let coin = OutPoint::new(from_value(txid).unwrap(), from_value(vout).unwrap());
                    let txid = chain.spender(&coin).map(Transaction::compute_txid);
                    json!({ "spendingtxid": txid.filter(|txid| chain.height_of(txid).is_none()) })
                };
                return Some(Answer::Result(params[0].as_array().unwrap().iter().map(spender).collect()));
            }
            "getrawtransaction" => {
                let chain = self.chain.lock().unwrap();
                let found = chain.unconfirmed(from_value(params[0].clone()).unwrap()).map(serialize_hex);
                return Some(found.map_or(Answer::Error(-5, "not in the mempool"), |hex| Answer::Result(hex.into())));
            }
            "getblock" => self.fetched.lock().unwrap().push(from_value(params[0].clone()).unwrap()),
            _ => {}
        }
        let (shown, chain) = (self.shown.lock().unwrap(), self.chain.lock().unwrap());
        Blocks { network: Network::Regtest, best: &shown, find: &|hash| Some(chain.any_block(hash)) }
            .answer(method, params)
    }

    fn submit(&self, tx: Transaction) -> Answer {
        let mut chain = self.chain.lock().unwrap();
        if tx.output.is_empty() {
            self.marked.notify_one();
            return Answer::Error(-26, "it has no outputs");
        }
        if !chain.knows(&tx.compute_txid()) {
            self.sent.lock().unwrap().push(tx.clone());
        }
        match chain.submit(&tx) {
            true => Answer::Result(json!(tx.compute_txid())),
            false => Answer::Error(-26, "the mempool refuses it"),
        }
    }
}
