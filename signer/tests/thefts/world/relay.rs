//! Repeats a world's chain on a real bitcoind. It must accept every block, and relay every transaction of the defence.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::{
    Block, OutPoint, ScriptBuf, Transaction, TxIn, Witness,
    consensus::encode::{deserialize_hex, serialize_hex},
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::World;
use crate::thefts::script::HEIGHT;

/// `OP_TRUE`.
const ANYBODY: [u8; 1] = [0x51];

/// Spends a coin of [`Core::coins`].
pub fn input(previous_output: OutPoint) -> TxIn {
    TxIn { previous_output, witness: Witness::from_slice(&[ANYBODY]), ..TxIn::default() }
}

/// Bitcoin Core in regtest, with the default policy. Its chain ends where that of a world begins.
pub struct Core {
    process: Child,
    pub address: SocketAddr,
    /// How many coinbases were handed out.
    used: usize,
    _folder: TempDir,
}

impl Core {
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// Starts it with further options.
    pub fn with(options: &[String]) -> Self {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/local/scripts/bitcoind.sh");
        let found = Command::new(script).stderr(Stdio::inherit()).output().unwrap();
        assert!(found.status.success(), "there is no bitcoind: run `make bitcoind`");
        let folder = tempfile::tempdir().unwrap();
        let address = holdfast_postgres::server::reserve_address();
        let process = Command::new(String::from_utf8(found.stdout).unwrap().trim())
            .args([
                "-regtest",
                "-listen=0",
                "-dnsseed=0",
                "-fixedseeds=0",
                "-rpcbind=127.0.0.1",
                "-rpcallowip=127.0.0.1",
            ])
            .args(["-rpcuser=test", "-rpcpassword=test", "-printtoconsole=0", "-nodebuglogfile"])
            // Regtest would check the whole index after each block.
            .args(["-checkblockindex=0", "-checkmempool=0"])
            .args([format!("-rpcport={}", address.port()), format!("-datadir={}", folder.path().display())])
            .args(options)
            .spawn()
            .unwrap();
        let (core, started) = (Self { process, address, used: 0, _folder: folder }, Instant::now());
        while let Err(why) = core.ask("getblockcount", json!([])) {
            assert!(started.elapsed() < Duration::from_secs(60), "bitcoind does not start: {why}");
            thread::sleep(Duration::from_millis(50));
        }
        let anybody = ScriptBuf::from_bytes(ANYBODY.to_vec()).to_p2wsh();
        core.call("generatetodescriptor", json!([HEIGHT - 1, format!("raw({anybody:x})")]));
        core
    }

    /// Coins that no other world has.
    pub fn coins(&mut self, count: usize) -> Vec<OutPoint> {
        self.used += count;
        let coinbase = |height: usize| {
            let block = self.call("getblock", json!([self.call("getblockhash", json!([height])), 0]));
            OutPoint::new(deserialize_hex::<Block>(block.as_str().unwrap()).unwrap().txdata[0].compute_txid(), 0)
        };
        (self.used + 1 - count..=self.used).map(coinbase).collect()
    }

    /// Returns how many transactions it has relayed. Afterwards, its chain is as before.
    pub fn repeat(&self, world: &World) -> usize {
        self.follow(world);
        self.call("invalidateblock", json!([self.call("getblockhash", json!([HEIGHT]))]));
        world.defended().count()
    }

    /// Mines the world's blocks, up to the last one that has a transaction.
    pub fn follow(&self, world: &World) {
        // No block may equal one of an earlier world, because those are marked as invalid.
        let miner = format!("raw(6a04{:08x})", self.used);
        let mut tip = HEIGHT - 1;
        for block in world.mined.chunk_by(|one, other| one.0 == other.0) {
            let (height, block): (u32, Vec<_>) = (block[0].0, block.iter().map(|(_, of)| of).collect());
            self.call("generatetodescriptor", json!([height - 1 - tip, miner]));
            if world.defended_at.contains(&height) {
                block.iter().for_each(|transaction| self.relay(transaction, &block));
            }
            self.call("generateblock", json!([miner, block.into_iter().map(serialize_hex).collect::<Vec<_>>()]));
            tip = height;
        }
    }

    /// A commitment may need its child.
    fn relay(&self, transaction: &Transaction, block: &[&Transaction]) {
        let Err(why) = self.ask("sendrawtransaction", json!([serialize_hex(transaction), 0])) else { return };
        let txid = transaction.compute_txid();
        let child = block.iter().find(|other| other.input.iter().any(|input| input.previous_output.txid == txid));
        let child = child.unwrap_or_else(|| panic!("bitcoind does not relay {txid}: {why}"));
        let answer = self.call("submitpackage", json!([[serialize_hex(transaction), serialize_hex(*child)], 0]));
        assert_eq!(answer["package_msg"], "success", "{answer}");
    }

    pub fn call(&self, method: &str, parameters: Value) -> Value {
        self.ask(method, parameters).unwrap_or_else(|why| panic!("bitcoind's {method}: {why}"))
    }

    fn ask(&self, method: &str, parameters: Value) -> Result<Value, String> {
        let answer = self.post(&json!({ "id": 0, "method": method, "params": parameters }).to_string());
        let answer = answer.map_err(|error| error.to_string())?;
        let body = answer.split_once("\r\n\r\n").and_then(|(_, body)| serde_json::from_str::<Value>(body).ok());
        match body {
            Some(mut body) if body["error"].is_null() => Ok(body["result"].take()),
            _ => Err(answer),
        }
    }

    fn post(&self, body: &str) -> io::Result<String> {
        let (mut stream, login) = (TcpStream::connect(self.address)?, BASE64_STANDARD.encode("test:test"));
        let head = format!("POST / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: Basic {login}");
        stream.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
