//! A chain in memory behind bitcoind's RPC. It has the channels of these tests, which no real chain could have, and can
//! follow the rules of an older Bitcoin Core.

use std::{
    collections::{HashMap, HashSet},
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use bitcoin::{
    Amount, Block, BlockHash, CompactTarget, OutPoint, ScriptBuf, Transaction, TxMerkleNode, TxOut, Txid,
    block::{Header, Version},
    consensus::{
        encode::{deserialize_hex, serialize_hex},
        serialize,
    },
    hashes::Hash,
};
use serde_json::{Value, json};

use super::START;

/// It accepts only transactions that Bitcoin Core would. Rates are in sat/vB.
#[derive(Default)]
pub struct World {
    pub height: u32,
    /// From `START + 1` on. Earlier ones are empty.
    pub blocks: Vec<Block>,
    /// With the height of their blocks.
    pub coins: HashMap<OutPoint, (TxOut, u32)>,
    pub spenders: HashMap<OutPoint, Txid>,
    pub mempool: Vec<Transaction>,
    pub home: ScriptBuf,
    pub descriptor: String,
    /// The mempool is full, and takes nothing below this rate.
    pub least_rate: u64,
    /// Miners take nothing below this rate.
    pub going_rate: u64,
    /// As in Bitcoin Core 27, a package must contain all unconfirmed parents of its child.
    pub is_old: bool,
    /// The blocks below this height are deleted.
    pub pruned: u32,
    pub requests: usize,
}

/// The default of `maxfeerate`.
const ABSURD_RATE: u64 = 10_000;

/// A fee in satoshi, and a size in virtual bytes.
#[derive(Clone, Copy)]
struct Paid(u64, u64);

impl Paid {
    fn reaches(self, rate: u64) -> bool {
        self.0 >= self.1 * rate
    }
}

impl World {
    pub fn first_coin(&self) -> OutPoint {
        OutPoint { txid: Txid::from_byte_array([7; 32]), vout: 0 }
    }

    pub fn spender(&self, outpoint: &OutPoint) -> Txid {
        self.spenders[outpoint]
    }

    /// Mines the transactions that pay the going rate together with their ancestors.
    pub fn mine_mempool(&mut self) {
        let paying = self.mempool.iter().map(|transaction| self.ancestors(transaction));
        let paying = paying.filter(|package| self.paid(package).reaches(self.going_rate));
        let taken: HashSet<Txid> = paying.flatten().map(Transaction::compute_txid).collect();
        self.mine(self.mempool.iter().filter(|other| taken.contains(&other.compute_txid())).cloned().collect());
    }

    pub fn wait(&mut self, blocks: u32) {
        (0..blocks).for_each(|_| self.mine(vec![]));
    }

    pub fn mine(&mut self, transactions: Vec<Transaction>) {
        self.height += 1;
        let height = self.height;
        for transaction in &transactions {
            let txid = transaction.compute_txid();
            self.mempool.retain(|other| other.compute_txid() != txid);
            let replaced: Vec<_> = self.conflicts(&[transaction]).into_iter().cloned().collect();
            self.mempool.retain(|other| !replaced.contains(other));
            for input in &transaction.input {
                self.coins.remove(&input.previous_output).expect("it spends an unspent output");
                self.spenders.insert(input.previous_output, txid);
            }
            let outputs = (0..).zip(&transaction.output);
            self.coins.extend(outputs.map(|(vout, output)| (OutPoint { txid, vout }, (output.clone(), height))));
        }
        self.blocks.push(block(height, transactions));
    }

    fn block(&self, height: u32) -> Option<Block> {
        match height.checked_sub(START + 1) {
            Some(index) => self.blocks.get(index as usize).cloned(),
            None => Some(block(height, vec![])),
        }
    }

    fn unconfirmed(&self, txid: Txid) -> Option<&Transaction> {
        self.mempool.iter().find(|transaction| transaction.compute_txid() == txid)
    }

    fn spending(&self, outpoint: OutPoint) -> Option<&Transaction> {
        self.mempool.iter().find(|other| other.input.iter().any(|input| input.previous_output == outpoint))
    }

    /// An output that a transaction of the package may spend, and the height of its block.
    fn coin(&self, outpoint: &OutPoint, package: &[&Transaction]) -> Option<(TxOut, u32)> {
        self.coins.get(outpoint).cloned().or_else(|| {
            let mut parents = self.mempool.iter().chain(package.iter().copied());
            let parent = parents.find(|parent| parent.compute_txid() == outpoint.txid)?;
            Some((parent.output[outpoint.vout as usize].clone(), self.height + 1))
        })
    }

    fn paid(&self, package: &[&Transaction]) -> Paid {
        let inputs = package.iter().flat_map(|transaction| &transaction.input);
        let spent: Amount = inputs.map(|input| self.coin(&input.previous_output, package).unwrap().0.value).sum();
        let made: Amount = package.iter().flat_map(|transaction| &transaction.output).map(|output| output.value).sum();
        Paid((spent - made).to_sat(), package.iter().map(|transaction| transaction.vsize() as u64).sum())
    }

    /// The transaction itself, and its ancestors in the mempool.
    fn ancestors<'a>(&'a self, transaction: &'a Transaction) -> Vec<&'a Transaction> {
        let parents = transaction.input.iter().filter_map(|input| self.unconfirmed(input.previous_output.txid));
        distinct(parents.flat_map(|parent| self.ancestors(parent)).chain([transaction]))
    }

    /// The transaction itself, and its descendants.
    fn descendants<'a>(&'a self, transaction: &'a Transaction) -> Vec<&'a Transaction> {
        let txid = transaction.compute_txid();
        let is_child = |other: &&Transaction| other.input.iter().any(|input| input.previous_output.txid == txid);
        distinct(self.mempool.iter().filter(is_child).flat_map(|child| self.descendants(child)).chain([transaction]))
    }

    /// The transactions that a package replaces.
    fn conflicts(&self, package: &[&Transaction]) -> Vec<&Transaction> {
        let inputs = package.iter().flat_map(|transaction| &transaction.input);
        let direct = inputs.filter_map(|input| self.spending(input.previous_output));
        distinct(direct.flat_map(|other| self.descendants(other)))
    }

    fn accept(&mut self, package: &[Transaction], any_rate: bool) -> Result<(), String> {
        let new: Vec<_> = package.iter().filter(|one| self.unconfirmed(one.compute_txid()).is_none()).collect();
        for transaction in &new {
            self.verify(transaction, &new)?;
        }
        if let (false, Some(last)) = (any_rate, new.last()) {
            let fee = self.paid(&new).0 - self.paid(&new[..new.len() - 1]).0;
            if fee > last.vsize() as u64 * ABSURD_RATE {
                return Err("Fee exceeds maximum configured by user (e.g. -maxtxfee, maxfeerate)".into());
            }
        }
        let paid = self.paid(&new);
        if !paid.reaches(self.least_rate.max(1)) {
            return Err("mempool min fee not met".into());
        }
        let replaced = self.conflicts(&new);
        if !replaced.is_empty() && paid.0 < self.paid(&replaced).0 + paid.1 {
            return Err("insufficient fee, rejecting replacement".into());
        }
        let inputs = new.iter().flat_map(|transaction| &transaction.input);
        for direct in inputs.filter_map(|input| self.spending(input.previous_output)) {
            let old = self.paid(&[direct]);
            if paid.0 * old.1 <= old.0 * paid.1 {
                return Err("insufficient fee, new feerate <= old feerate".into());
            }
        }
        let replaced: Vec<_> = replaced.into_iter().cloned().collect();
        self.mempool.retain(|other| !replaced.contains(other));
        self.mempool.extend(new.into_iter().cloned());
        Ok(())
    }

    fn verify(&self, transaction: &Transaction, package: &[&Transaction]) -> Result<(), String> {
        let lock_time = transaction.lock_time.to_consensus_u32();
        // Larger ones are times, long past.
        if lock_time < 500_000_000 && lock_time > self.height {
            return Err("non-final".into());
        }
        if transaction.output.iter().any(|output| output.value < output.script_pubkey.minimal_non_dust()) {
            return Err("dust".into());
        }
        let encoded = serialize(transaction);
        for (i, input) in transaction.input.iter().enumerate() {
            let (output, height) =
                self.coin(&input.previous_output, package).ok_or("bad-txns-inputs-missingorspent")?;
            let sequence = input.sequence.0;
            if sequence >> 31 == 0 && height + (sequence & 0xffff) > self.height + 1 {
                return Err("non-BIP68-final".into());
            }
            bitcoinconsensus::verify(output.script_pubkey.as_bytes(), output.value.to_sat(), &encoded, None, i)
                .map_err(|error| format!("input {i}: {error:?}"))?;
        }
        Ok(())
    }

    fn submit(&mut self, package: &[Transaction], any_rate: bool) -> Result<Value, String> {
        let is_outside = |txid| package.iter().all(|member| member.compute_txid() != txid);
        let mut parents = package[1].input.iter().map(|input| input.previous_output.txid);
        if self.is_old && parents.any(|txid| is_outside(txid) && self.unconfirmed(txid).is_some()) {
            return Err("package-not-child-with-unconfirmed-parents".into());
        }
        Ok(match self.accept(package, any_rate) {
            Ok(()) => json!({ "package_msg": "success" }),
            Err(why) => json!({ "package_msg": "transaction failed", "tx-results": { "": { "error": why } } }),
        })
    }

    /// The unspent outputs of the descriptors' first addresses.
    fn scan(&self, objects: &Value) -> Value {
        let mut unspents = vec![];
        for object in objects.as_array().unwrap() {
            let asked = object.as_str().or(object["desc"].as_str()).unwrap();
            let (script, descriptor) = match asked.strip_prefix("raw(") {
                Some(script) => (ScriptBuf::from_hex(script.trim_end_matches(')')).unwrap(), asked),
                None if asked.ends_with("/1/*)") => (self.home.clone(), self.descriptor.as_str()),
                None => continue,
            };
            for (OutPoint { txid, vout }, (output, height)) in &self.coins {
                if output.script_pubkey == script {
                    let amount = output.value.to_btc();
                    unspents.push(json!({
                        "txid": txid.to_string(), "vout": vout, "amount": amount, "desc": descriptor, "height": height,
                    }));
                }
            }
        }
        json!({ "success": true, "unspents": unspents })
    }

    fn answer(&mut self, method: &str, parameters: &Value) -> Result<Value, String> {
        let txid = |txid: &Value| txid.as_str().unwrap().parse::<Txid>().unwrap();
        let outpoint = |of: &Value, vout: &Value| OutPoint { txid: txid(of), vout: vout.as_u64().unwrap() as u32 };
        let transaction = |hex: &Value| deserialize_hex::<Transaction>(hex.as_str().unwrap()).unwrap();
        let btc = |sat| Amount::from_sat(sat).to_btc();
        Ok(match method {
            "getblockchaininfo" => json!({
                "chain": "regtest",
                "blocks": self.height,
                "headers": self.height,
                "bestblockhash": name(&self.block(self.height).unwrap()),
                "pruneheight": self.pruned,
            }),
            "getblockhash" => {
                let block = self.block(parameters[0].as_u64().unwrap() as u32).ok_or("Block height out of range")?;
                json!(name(&block))
            }
            "getblock" => match u32::from_str_radix(&parameters[0].as_str().unwrap()[..8], 16).unwrap() {
                height if height < self.pruned => return Err("Block not available (pruned data)".into()),
                height => json!(serialize_hex(&self.block(height).unwrap())),
            },
            "gettxout" => match self.coins.get(&outpoint(&parameters[0], &parameters[1])) {
                Some((output, height)) => json!({
                    "confirmations": self.height + 1 - height,
                    "value": output.value.to_btc(),
                    "scriptPubKey": { "hex": output.script_pubkey.to_hex_string() },
                    "coinbase": false,
                }),
                None => Value::Null,
            },
            "gettxspendingprevout" => {
                let spent = |output: &Value| match self.spending(outpoint(&output["txid"], &output["vout"])) {
                    Some(spending) => json!({ "spendingtxid": spending.compute_txid().to_string() }),
                    None => json!({}),
                };
                parameters[0].as_array().unwrap().iter().map(spent).collect()
            }
            "getmempoolentry" => {
                let entry = self.unconfirmed(txid(&parameters[0])).ok_or("Transaction not in mempool")?;
                let [own, ancestors, descendants] =
                    [vec![entry], self.ancestors(entry), self.descendants(entry)].map(|package| self.paid(&package));
                let outputs = (0..entry.output.len() as u32).map(|vout| OutPoint::new(entry.compute_txid(), vout));
                let children = distinct(outputs.filter_map(|output| self.spending(output)));
                json!({
                    "spentby": children.iter().map(|child| child.compute_txid().to_string()).collect::<Vec<_>>(),
                    "vsize": own.1,
                    "ancestorsize": ancestors.1,
                    "fees": { "modified": btc(own.0), "ancestor": btc(ancestors.0), "descendant": btc(descendants.0) },
                })
            }
            "getmempoolinfo" => json!({ "mempoolminfee": btc(self.least_rate.max(1) * 1000) }),
            "estimatesmartfee" => json!({ "errors": ["Insufficient data or no feerate found"] }),
            "scantxoutset" => self.scan(&parameters[1]),
            "sendrawtransaction" => {
                self.accept(&[transaction(&parameters[0])], parameters[1] == 0)?;
                Value::Null
            }
            "submitpackage" if self.is_old && !parameters[1].is_null() => {
                return Err("submitpackage [\"rawtx\",...]".into());
            }
            "submitpackage" => {
                let package: Vec<_> = parameters[0].as_array().unwrap().iter().map(transaction).collect();
                self.submit(&package, self.is_old || parameters[1] == 0)?
            }
            other => panic!("{other} is not expected"),
        })
    }

    fn reply(&mut self, request: &Value) -> Value {
        if let Some(batch) = request.as_array() {
            return batch.iter().map(|request| self.reply(request)).collect();
        }
        match self.answer(request["method"].as_str().unwrap(), &request["params"]) {
            Ok(result) => json!({ "id": request["id"], "result": result, "error": null }),
            Err(message) => {
                let code = if message.starts_with("submitpackage") { -1 } else { -26 };
                json!({ "id": request["id"], "result": null, "error": { "code": code, "message": message } })
            }
        }
    }
}

fn distinct<'a>(transactions: impl Iterator<Item = &'a Transaction>) -> Vec<&'a Transaction> {
    let mut seen = HashSet::new();
    transactions.filter(|transaction| seen.insert(transaction.compute_txid())).collect()
}

/// Its time is its height.
fn block(height: u32, txdata: Vec<Transaction>) -> Block {
    let header = Header {
        version: Version::TWO,
        prev_blockhash: BlockHash::all_zeros(),
        merkle_root: TxMerkleNode::all_zeros(),
        time: height,
        bits: CompactTarget::from_consensus(0),
        nonce: txdata.len() as u32,
    };
    Block { header, txdata }
}

/// A block's hash, beginning with its height, so that the block is found without a search.
fn name(block: &Block) -> String {
    format!("{:08x}{}", block.header.time, &block.block_hash().to_string()[8..])
}

/// The calls that operators are told to allow.
pub fn whitelist() -> Vec<&'static str> {
    let page = include_str!("../../../../docs/how-to/bitcoinds.md");
    page.lines().find_map(|line| line.strip_prefix("rpcwhitelist=holdfast:")).unwrap().split(',').collect()
}

/// Answers like bitcoind's RPC with the [`whitelist`], and returns the address.
pub fn serve(world: Arc<Mutex<World>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let allowed = whitelist();
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let request = request(&stream);
            // A batch repeats one method.
            if !allowed.contains(&request.get(0).unwrap_or(&request)["method"].as_str().unwrap()) {
                stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n").unwrap();
                continue;
            }
            let mut world = world.lock().unwrap();
            world.requests += 1;
            let answer = world.reply(&request).to_string();
            let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", answer.len());
            stream.write_all((head + &answer).as_bytes()).unwrap();
        }
    });
    address
}

fn request(stream: &TcpStream) -> Value {
    let mut stream = BufReader::new(stream);
    let head = (&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let lengths: Vec<usize> =
        head.filter_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok()).collect();
    let mut body = vec![0; lengths[0]];
    stream.read_exact(&mut body).unwrap();
    serde_json::from_slice(&body).unwrap()
}
