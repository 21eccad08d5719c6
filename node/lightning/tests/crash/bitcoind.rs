//! The product's client of bitcoind, and the simulated chain behind bitcoind's JSON-RPC.
//!
//! The client asks whenever it likes. So that a run repeats, the server shows it new blocks only when the harness says so,
//! and the harness then waits until the client has them.

use std::{
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{Router, routing::post};
use bitcoin::{
    BlockHash, Network, Transaction,
    consensus::encode::{deserialize_hex, serialize_hex},
};
use holdfast_chain::{Bitcoind, BitcoindAuth, Endpoint};
use lightning_block_sync::BlockSource;
use serde_json::{Value, from_value, json};
use tempfile::TempDir;
use tokio::{
    net::TcpListener,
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
            let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
            let url = listener.local_addr().unwrap().to_string().parse().unwrap();
            let serving = server.clone();
            let answer = move |body: String| async move { serving.answer(&body.parse().unwrap()).to_string() };
            runtime.spawn(async { axum::serve(listener, Router::new().fallback(post(answer))).await });
            let folder = tempfile::tempdir().unwrap();
            let cookie = folder.path().join("cookie");
            fs::write(&cookie, "user:password").unwrap();
            let endpoint = Endpoint { url, auth: BitcoindAuth::Cookie(cookie), ca_file: None };
            let client = Arc::new(Bitcoind::start(Network::Regtest, &[endpoint], runtime.handle()).unwrap());
            client.resume(None);
            Self { client, server, runtime, followed: Mutex::default(), _cookie: folder }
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
    fn answer(&self, call: &Value) -> Value {
        if let Some(calls) = call.as_array() {
            return calls.iter().map(|call| self.answer(call)).collect();
        }
        match self.result(call["method"].as_str().unwrap(), &call["params"][0]) {
            Ok(result) => json!({ "id": call["id"], "result": result }),
            Err((code, message)) => json!({ "id": call["id"], "error": { "code": code, "message": message } }),
        }
    }

    fn result(&self, method: &str, first: &Value) -> Result<Value, (i32, &str)> {
        let (shown, mut chain) = (self.shown.lock().unwrap(), self.chain.lock().unwrap());
        let (height, hash) = (shown.len() - 1, || from_value(first.clone()).unwrap());
        Ok(match method {
            "getblockchaininfo" => {
                json!({ "chain": "regtest", "blocks": height, "headers": height, "bestblockhash": shown[height] })
            }
            "getblockhash" => json!(shown.get(first.as_u64().unwrap() as usize).ok_or((-8, "no such height"))?),
            "getblockheader" => json!(serialize_hex(&chain.any_block(hash()).header)),
            "getblock" => {
                self.fetched.lock().unwrap().push(hash());
                json!(serialize_hex(chain.any_block(hash())))
            }
            "sendrawtransaction" => {
                let tx: Transaction = deserialize_hex(first.as_str().unwrap()).unwrap();
                if tx.output.is_empty() {
                    self.marked.notify_one();
                    return Err((-26, "it has no outputs"));
                }
                if !chain.knows(&tx.compute_txid()) {
                    self.sent.lock().unwrap().push(tx.clone());
                }
                json!(chain.submit(&tx).then(|| tx.compute_txid()).ok_or((-26, "the mempool refuses it"))?)
            }
            // Without `submitpackage`, the client sends a package's transactions one by one.
            _ => return Err((-32601, "no such method")),
        })
    }
}
