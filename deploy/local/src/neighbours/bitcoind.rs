//! Bitcoinds in regtest, and a faucet with the coins of its first blocks.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::{
    Address, Amount, CompressedPublicKey, EcdsaSighashType, Network, OutPoint, PrivateKey, ScriptBuf, Sequence,
    Transaction, TxIn, TxOut, Txid, Witness,
    absolute::LockTime,
    consensus::encode::{deserialize_hex, serialize_hex},
    hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256},
    secp256k1::{Message, Secp256k1, SecretKey},
    sighash::SighashCache,
    transaction::Version,
};
use futures::future::try_join_all;
use lightning_block_sync::{
    http::{HttpEndpoint, JsonResponse},
    rpc::{RpcClient, RpcError},
};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    delays,
    distance::Distance,
    files,
    host::Host,
    ports::Port,
    process::{Launch, Process},
    wait::{Probe, unanswered, wait_for},
};

const NETWORK: Network = Network::Regtest;
const RPC_USER: &str = "holdfast";
const START: Duration = Duration::from_secs(60);
/// Enough for a node to sign a transaction and to broadcast it, on a busy machine.
const BROADCAST: Duration = Duration::from_secs(60);
/// Confirmations that a coinbase needs before it can be spent (consensus).
const MATURITY: u32 = 100;

#[derive(Debug)]
pub struct Bitcoind {
    process: Process,
    rpc_port: Port,
    /// Under `make flakes`, this may delay the calls that come to [`Self::url`].
    slow_way: Option<Distance>,
    peer_port: Port,
    /// The bitcoinds that it connects to whenever it starts.
    neighbours: Mutex<Vec<String>>,
    data: PathBuf,
    password: String,
    faucet: Faucet,
    host: Host,
}

impl Bitcoind {
    /// Starts a bitcoind in `<folder>/bitcoind` and fills its faucet. Then starts `others`, which are connected to it,
    /// and may be `isolated`.
    pub(crate) async fn create(others: usize, isolated: bool, folder: &Path, logs: &Path) -> Result<(Self, Vec<Self>)> {
        let first = Self::new("bitcoind", folder, logs, others > 0, Host::default())?;
        first.start().await?;
        first.fill_faucet().await?;
        let others = (1..=others).map(|number| format!("bitcoind-{number}"));
        let others = others.map(|name| Self::new(&name, folder, logs, true, Host::new(isolated, logs)?));
        let others = others.collect::<Result<Vec<_>>>()?;
        for (one, other) in others.iter().flat_map(|other| [(&first, other), (other, &first)]) {
            one.neighbours.lock().push(other.peer_port.address().to_string());
        }
        try_join_all(others.iter().map(Self::start)).await?;
        try_join_all(others.iter().map(|other| other.caught_up_with(&first))).await?;
        Ok((first, others))
    }

    fn new(name: &str, folder: &Path, logs: &Path, has_peers: bool, host: Host) -> Result<Self> {
        let data = folder.join(name);
        fs::create_dir(&data)?;
        let (ip, rpc_port, peer_port) = (host.ip(), host.port()?, host.port()?);
        let password = files::random_hex();
        let listen = match has_peers {
            // With `noban`, transactions spread at once.
            true => {
                &format!("listen=1\nbind={ip}\nlistenonion=0\nnatpmp=0\ndiscover=0\nwhitelist=noban,in,out@127.0.0.0/8")
            }
            false => "listen=0",
        };
        let configuration = format!(
            "regtest=1\nserver=1\ndaemon=0\nprinttoconsole=1\ndnsseed=0\nfixedseeds=0\n\
             rpcwhitelistdefault=0\nrpcwhitelist=__cookie__:{}\n\
             rpcauth={}\nshrinkdebugfile=0\nnodebuglogfile=1\nlogtimemicros=1\ncheckmempool=0\ncheckblockindex=0\n\
             maxsigcachesize=4\npar=1\nblocksxor=0\nrpcworkqueue=1024\n\
             [regtest]\n{listen}\nport={}\nrpcport={}\nrpcbind={ip}\nrpcallowip=127.0.0.0/8\n",
            Self::documented_calls(),
            rpc_auth(RPC_USER, &password),
            peer_port.number(),
            rpc_port.number()
        );
        let configuration_file = data.join("bitcoin.conf");
        files::write_secret(&configuration_file, &configuration)?;
        let launch = Launch::new(
            program()?,
            [format!("-datadir={}", data.display()), format!("-conf={}", configuration_file.display())],
        );
        let process = Process::new(name, host.launch(launch), logs);
        let (neighbours, faucet) = (Mutex::default(), Faucet::new());
        let slow_way = if ip == Ipv4Addr::LOCALHOST { delays::way_to_bitcoind(rpc_port.number())? } else { None };
        Ok(Self { process, rpc_port, slow_way, peer_port, neighbours, data, password, faucet, host })
    }

    /// The `rpcwhitelist` that operators copy. Holdfast's programs log in with the cookie, which may call nothing else.
    pub fn documented_calls() -> &'static str {
        let mut lines = include_str!("../../../../docs/how-to/bitcoinds.md").lines();
        lines.find_map(|line| line.strip_prefix("rpcwhitelist=holdfast:")).unwrap_or_default()
    }

    /// Its table for a replica's configuration.
    pub fn table(&self) -> String {
        format!("[[bitcoind]]\nurl = \"{}\"\ncookie_file = {}\n", self.url(), files::quoted(&self.cookie_file()))
    }

    /// `host:port` of the RPC.
    pub fn url(&self) -> String {
        let port = self.slow_way.as_ref().map_or(self.rpc_port.number(), Distance::port);
        format!("{}:{port}", self.host.ip())
    }

    /// bitcoind writes a new cookie at each start.
    pub fn cookie_file(&self) -> PathBuf {
        self.chain_folder().join(".cookie")
    }

    pub(crate) fn chain_folder(&self) -> PathBuf {
        self.data.join("regtest")
    }

    pub fn rpc_port(&self) -> u16 {
        self.rpc_port.number()
    }

    /// User and password, which stay the same when bitcoind restarts.
    pub fn rpc_credentials(&self) -> (&str, &str) {
        (RPC_USER, &self.password)
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    pub async fn start(&self) -> Result<()> {
        self.process.start()?;
        self.process.ready(START, async || self.height().await.map(|_| Probe::Ready(()))).await?;
        self.connect().await
    }

    /// Connects it to those of its neighbours that run.
    pub async fn connect(&self) -> Result<()> {
        self.rpc("setnetworkactive", &[json!(true)]).await?;
        let neighbours = self.neighbours.lock().clone();
        for neighbour in neighbours {
            self.rpc("addnode", &[json!(neighbour), json!("onetry"), json!(false)]).await?;
        }
        Ok(())
    }

    /// Cuts it off from the other bitcoinds, until [`Self::connect`] or a restart.
    pub async fn disconnect(&self) -> Result<()> {
        self.rpc("setnetworkactive", &[json!(false)]).await?;
        wait_for("bitcoind to drop its peers", START, async || {
            let peers = self.rpc("getconnectioncount", &[]).await?;
            Ok(Probe::when(peers == 0, (), || format!("{peers} peers")))
        })
        .await
    }

    /// Waits until it has the same tip as `other`.
    pub async fn caught_up_with(&self, other: &Self) -> Result<()> {
        wait_for("two bitcoinds to have the same tip", START, async || {
            let (ours, theirs) = (self.rpc("getbestblockhash", &[]).await?, other.rpc("getbestblockhash", &[]).await?);
            Ok(Probe::when(ours == theirs, (), || format!("{ours} and {theirs}")))
        })
        .await
    }

    /// Restarts it with these lines in its bitcoin.conf, such as `maxmempool=5`. They replace those with the same keys.
    pub async fn reconfigure(&self, settings: &[&str]) -> Result<()> {
        let file = self.data.join("bitcoin.conf");
        let old = fs::read_to_string(&file)?;
        let is_replaced = |line: &str| settings.iter().any(|new| new.split('=').next() == line.split('=').next());
        let lines: Vec<_> = old.lines().filter(|line| !is_replaced(line)).chain(settings.iter().copied()).collect();
        self.stop()?;
        fs::write(&file, lines.join("\n") + "\n")?;
        self.start().await
    }

    /// Stops it in an orderly way. A killed bitcoind loses blocks that are not on disk yet, and in regtest it has no peer
    /// from which it could fetch them.
    pub fn stop(&self) -> Result<()> {
        self.process.stop(Signal::TERM, Duration::from_secs(20))
    }

    pub async fn height(&self) -> Result<u32> {
        self.rpc("getblockcount", &[]).await?.as_u64().and_then(|n| n.try_into().ok()).context("a block count")
    }

    /// Mines blocks. Their rewards go to an address that nobody can spend from.
    pub async fn mine(&self, blocks: u32) -> Result<()> {
        self.mine_to(blocks, &burn_address()).await
    }

    pub async fn mempool(&self) -> Result<Vec<Txid>> {
        Ok(serde_json::from_value(self.rpc("getrawmempool", &[]).await?)?)
    }

    /// Waits until the mempool has all these transactions.
    pub async fn has_unconfirmed(&self, txids: &[Txid]) -> Result<()> {
        wait_for("transactions to reach the mempool", BROADCAST, async || {
            let mempool = self.mempool().await?;
            let missing: Vec<_> = txids.iter().filter(|txid| !mempool.contains(txid)).collect();
            Ok(Probe::when(missing.is_empty(), (), || format!("it lacks {missing:?}")))
        })
        .await
    }

    /// Waits until the mempool has these transactions, and mines one block, which must contain them all.
    pub async fn confirm(&self, txids: &[Txid]) -> Result<()> {
        self.has_unconfirmed(txids).await?;
        let height = self.height().await? + 1;
        self.mine(1).await?;
        let mined = self.transactions_in_block(height).await?;
        let missing: Vec<_> = txids.iter().filter(|txid| !mined.contains(txid)).collect();
        ensure!(missing.is_empty(), "block {height} lacks {missing:?}");
        Ok(())
    }

    /// Replaces the newest `blocks` blocks with one more than that, all empty. Their transactions are in the mempool
    /// again, except those whose lock time the new chain has not reached.
    pub async fn reorganise(&self, blocks: u32) -> Result<()> {
        let fork = self.height().await? - blocks;
        let first = self.rpc("getblockhash", &[json!(fork + 1)]).await?;
        self.rpc("invalidateblock", &[first]).await?;
        self.mine_empty(blocks + 1).await
    }

    /// Mines blocks that leave the mempool as it is.
    pub async fn mine_empty(&self, blocks: u32) -> Result<()> {
        // A new address each time, or a block could be identical to one that was invalidated before.
        let program = sha256::Hash::hash(files::random_hex().as_bytes());
        let elsewhere = ScriptBuf::new_p2wsh(&bitcoin::WScriptHash::from_byte_array(program.to_byte_array()));
        let elsewhere = Address::from_script(&elsewhere, NETWORK).context("P2WSH has an address")?.to_string();
        for _ in 0..blocks {
            self.rpc("generateblock", &[json!(elsewhere), json!([])]).await?;
        }
        Ok(())
    }

    /// Empties the mempool.
    pub async fn forget_mempool(&self) -> Result<()> {
        self.stop()?;
        fs::remove_file(self.data.join("regtest/mempool.dat"))?;
        self.start().await
    }

    /// Deletes the mempool and the fee estimates of a stopped bitcoind.
    pub fn forget_market(&self) -> Result<()> {
        for file in ["regtest/mempool.dat", "regtest/fee_estimates.dat"] {
            fs::remove_file(self.data.join(file)).with_context(|| format!("removing {file}"))?;
        }
        Ok(())
    }

    pub async fn block(&self, height: u32) -> Result<bitcoin::Block> {
        let hash = self.rpc("getblockhash", &[json!(height)]).await?;
        let block = self.rpc("getblock", &[hash, json!(0)]).await?;
        Ok(deserialize_hex(block.as_str().context("a block")?)?)
    }

    /// Whether the output is in the best chain and no block spends it. The mempool does not count.
    pub async fn is_unspent(&self, outpoint: OutPoint) -> Result<bool> {
        let (txid, vout) = (json!(outpoint.txid.to_string()), json!(outpoint.vout));
        Ok(!self.rpc("gettxout", &[txid, vout, json!(false)]).await?.is_null())
    }

    /// A transaction in the mempool.
    pub async fn unconfirmed(&self, txid: Txid) -> Result<Transaction> {
        let raw = self.rpc("getrawtransaction", &[json!(txid.to_string())]).await?;
        Ok(deserialize_hex(raw.as_str().context("a transaction")?)?)
    }

    pub async fn transactions_in_block(&self, height: u32) -> Result<Vec<Txid>> {
        let hash = self.rpc("getblockhash", &[json!(height)]).await?;
        let block = self.rpc("getblock", &[hash, json!(1)]).await?;
        Ok(serde_json::from_value(block["tx"].clone())?)
    }

    /// Makes all `payments` in one transaction. Mine a block to confirm it.
    pub async fn pay(&self, payments: &[(Address, Amount)]) -> Result<Txid> {
        let transaction = self.faucet.pay(payments)?;
        self.rpc("sendrawtransaction", &[json!(serialize_hex(&transaction))]).await?;
        Ok(transaction.compute_txid())
    }

    /// Calls any RPC of Bitcoin Core.
    pub async fn rpc(&self, method: &str, parameters: &[Value]) -> Result<Value> {
        delays::at(method).await;
        let credentials = BASE64_STANDARD.encode(format!("{RPC_USER}:{}", self.password));
        let endpoint = HttpEndpoint::for_host(self.host.ip().to_string()).with_port(self.rpc_port());
        let answer = RpcClient::new(&credentials, endpoint).call_method::<Json>(method, parameters).await;
        let answer = answer.map_err(|error| if is_verdict(&error) { error.into() } else { unanswered(error) });
        Ok(answer.with_context(|| format!("bitcoind's {method}"))?.0)
    }

    async fn mine_to(&self, blocks: u32, address: &Address) -> Result<()> {
        self.rpc("generatetoaddress", &[json!(blocks), json!(address.to_string())]).await?;
        Ok(())
    }

    async fn fill_faucet(&self) -> Result<()> {
        const COINS: u32 = 4;
        self.mine_to(COINS, &self.faucet.address).await?;
        self.mine(MATURITY).await?;
        for height in 1..=COINS {
            self.faucet.add(&self.block(height).await?.txdata[0]);
        }
        Ok(())
    }
}

/// Whether bitcoind has answered the call itself with an error.
fn is_verdict(error: &std::io::Error) -> bool {
    const RPC_IN_WARMUP: i64 = -28;
    error.get_ref().and_then(|inner| inner.downcast_ref::<RpcError>()).is_some_and(|error| error.code != RPC_IN_WARMUP)
}

/// A key and its coins. Every payment creates one change output.
#[derive(Debug)]
struct Faucet {
    key: PrivateKey,
    address: Address,
    script: ScriptBuf,
    coins: Mutex<Vec<(OutPoint, TxOut)>>,
}

impl Faucet {
    fn new() -> Self {
        // A fixed key is safe, because regtest coins are worth nothing.
        let secret = SecretKey::from_slice(&[0x46; 32]).expect("0x46… is below the curve's order");
        let key = PrivateKey::new(secret, NETWORK);
        let public = CompressedPublicKey::from_private_key(&Secp256k1::new(), &key).expect("the key is compressed");
        let address = Address::p2wpkh(&public, NETWORK);
        let script = address.script_pubkey();
        Self { key, address, script, coins: Mutex::default() }
    }

    fn add(&self, transaction: &Transaction) {
        let txid = transaction.compute_txid();
        let mut coins = self.coins.lock();
        for (vout, output) in (0..).zip(&transaction.output) {
            if output.script_pubkey == self.script {
                coins.push((OutPoint { txid, vout }, output.clone()));
            }
        }
    }

    fn pay(&self, payments: &[(Address, Amount)]) -> Result<Transaction> {
        const FEE: Amount = Amount::from_sat(10_000);
        let wanted: Amount = payments.iter().map(|(_, amount)| *amount).sum::<Amount>() + FEE;
        let mut taken = Vec::new();
        {
            let mut coins = self.coins.lock();
            while sum(&taken) < wanted {
                match coins.pop() {
                    Some(coin) => taken.push(coin),
                    None => bail!("the faucet has {} left and cannot pay {wanted}", sum(&taken)),
                }
            }
        }
        let mut output: Vec<TxOut> = payments
            .iter()
            .map(|(address, value)| TxOut { value: *value, script_pubkey: address.script_pubkey() })
            .collect();
        output.push(TxOut { value: sum(&taken) - wanted, script_pubkey: self.script.clone() });
        let input = taken
            .iter()
            .map(|(outpoint, _)| TxIn {
                previous_output: *outpoint,
                script_sig: ScriptBuf::new(),
                sequence: Sequence::ENABLE_RBF_NO_LOCKTIME,
                witness: Witness::new(),
            })
            .collect();
        let mut transaction = Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input, output };

        let secp = Secp256k1::new();
        let mut cache = SighashCache::new(&mut transaction);
        for (index, (_, spent)) in taken.iter().enumerate() {
            let hash = cache.p2wpkh_signature_hash(index, &self.script, spent.value, EcdsaSighashType::All)?;
            let signature = bitcoin::ecdsa::Signature::sighash_all(
                secp.sign_ecdsa(&Message::from_digest(hash.to_byte_array()), &self.key.inner),
            );
            let witness = Witness::p2wpkh(&signature, &self.key.inner.public_key(&secp));
            *cache.witness_mut(index).context("an input of this transaction")? = witness;
        }
        self.add(&transaction);
        Ok(transaction)
    }
}

fn sum(coins: &[(OutPoint, TxOut)]) -> Amount {
    coins.iter().map(|(_, output)| output.value).sum()
}

/// `call_method` needs a type that it can convert its answer into.
struct Json(Value);

impl TryInto<Json> for JsonResponse {
    type Error = std::io::Error;

    fn try_into(self) -> Result<Json, Self::Error> {
        Ok(Json(self.0))
    }
}

/// A witness program that nobody can spend from.
fn burn_address() -> Address {
    let script = ScriptBuf::new_p2wsh(&bitcoin::WScriptHash::from_byte_array([0x42; 32]));
    Address::from_script(&script, NETWORK).expect("P2WSH has an address")
}

/// The value of `rpcauth=`, made as in Bitcoin Core's share/rpcauth/rpcauth.py.
fn rpc_auth(user: &str, password: &str) -> String {
    let salt = files::random_hex();
    let mut engine = HmacEngine::<sha256::Hash>::new(salt.as_bytes());
    engine.input(password.as_bytes());
    format!("{user}:{salt}${}", Hmac::<sha256::Hash>::from_engine(engine))
}

/// The program that scripts/bitcoind.sh finds, or builds once.
fn program() -> Result<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/bitcoind.sh");
    let output = Command::new(&script)
        .stderr(std::process::Stdio::inherit())
        .output()
        .with_context(|| format!("running {}", script.display()))?;
    ensure!(output.status.success(), "{} failed, so there is no bitcoind; its output says why", script.display());
    Ok(PathBuf::from(String::from_utf8(output.stdout)?.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_faucet_pays_and_its_payments_confirm() {
        let folder = tempfile::tempdir().unwrap();
        let (bitcoind, _) = Bitcoind::create(0, false, folder.path(), folder.path()).await.unwrap();
        let height = bitcoind.height().await.unwrap();
        for round in 1..=3 {
            let payment = (burn_address(), Amount::from_sat(1_000_000));
            let txid = bitcoind.pay(&[payment.clone(), payment]).await.unwrap();
            assert_eq!(bitcoind.mempool().await.unwrap(), [txid]);
            bitcoind.mine(1).await.unwrap();
            assert_eq!(bitcoind.height().await.unwrap(), height + round);
            assert!(bitcoind.transactions_in_block(height + round).await.unwrap().contains(&txid));
        }
        bitcoind.stop().unwrap();
        assert!(bitcoind.height().await.is_err());
        bitcoind.start().await.unwrap();
        assert_eq!(bitcoind.height().await.unwrap(), height + 3);

        let third = bitcoind.block(height + 3).await.unwrap().txdata[1].compute_txid();
        bitcoind.reorganise(1).await.unwrap();
        assert_eq!(bitcoind.height().await.unwrap(), height + 4);
        assert_eq!(bitcoind.mempool().await.unwrap(), [third], "its transaction is in the mempool again");
    }
}
