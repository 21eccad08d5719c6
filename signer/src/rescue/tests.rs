//! Recovers funds on a small chain in memory. Bitcoin Core's own interpreter checks every script.

use std::{
    collections::{BTreeMap, HashMap},
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use bitcoin::{
    Block, BlockHash, CompactTarget, TxMerkleNode, TxOut, Txid,
    block::{Header, Version as BlockVersion},
    consensus::{
        encode::{deserialize_hex, serialize_hex},
        serialize,
    },
    hashes::sha256,
};
use holdfast_proto::lightning::{CommitmentFields, CommitmentNumber, parameters_to_wire};
use lightning::{
    chain::transaction::OutPoint as LdkOutPoint,
    ln::chan_utils::{
        ChannelTransactionParameters, CommitmentTransaction, CounterpartyChannelTransactionParameters,
        HTLCOutputInCommitment, TxCreationKeys, get_revokeable_redeemscript,
    },
    sign::{ChannelSigner, InMemorySigner, KeysManager, ecdsa::EcdsaChannelSigner},
    types::{features::ChannelTypeFeatures, payment::PaymentHash},
};
use prost::Message;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::*;
use crate::{
    guard::EmbeddedStore,
    keys::{funding_output, secp},
    rules::{
        channel::{Commitment, Endorsement, Funding, FundingOutpoint, Parameters},
        ledger::{Listed, Money, Place},
        spending::Books,
    },
};

const START: u32 = 1000;
const ID: [u8; 32] = [5; 32];
const PREIMAGE: [u8; 32] = [9; 32];
/// How long each side waits after it has closed.
const DELAYS: [u16; 2] = [10, 12];
const COIN: Amount = Amount::from_sat(500_000);
const FEERATE: FeeRate = FeeRate::from_sat_per_vb_u32(4);
/// The number of the newest commitments. The counterparty has revoked the one before.
const NUMBER: u64 = 1;

#[test]
fn a_channel_that_we_close_pays_out() {
    for anchors in [true, false] {
        let scene = Scene::new(anchors);
        let paid = scene.bring_home();
        let closing = scene.world().spender(&scene.funding());
        // The peer's balance, the payment whose preimage we do not know, and the peer's anchor.
        assert_eq!(scene.left(closing), if anchors { vec![330, 40_000, 300_000] } else { vec![40_000, 300_000] });
        let ours = 608_000 + 20_000 + 30_000 + if anchors { COIN.to_sat() } else { 0 };
        assert!((ours - 15_000..ours).contains(&paid), "{paid}sat of {ours}");
    }
}

#[test]
fn a_channel_that_the_peer_closes_pays_out() {
    for anchors in [true, false] {
        let scene = Scene::new(anchors);
        let closing = scene.peer_publishes(NUMBER);
        let paid = scene.bring_home();
        let expected = if anchors { vec![330, 330, 40_000, 300_000] } else { vec![40_000, 300_000] };
        assert_eq!(scene.left(closing), expected);
        let ours = 608_000 + 20_000 + 30_000;
        assert!((ours - 5_000..ours).contains(&paid), "{paid}sat of {ours}");
    }
}

#[test]
fn a_peer_that_publishes_a_revoked_commitment_loses_the_channel() {
    for anchors in [true, false] {
        let scene = Scene::new(anchors);
        let closing = scene.peer_publishes(NUMBER - 1);
        let (mut chain, mut rounds) = (Chain::default(), 0);
        // One payment of the revoked commitment has ended since, so the record does not have it any more.
        let forgotten = scene.output(closing, 70_000);
        while !scene.round(&mut chain).tasks.is_empty() {
            rounds += 1;
            assert!(rounds < 5, "penalties do not wait");
        }
        let anchor = if anchors { vec![330, 330] } else { vec![] };
        assert_eq!(scene.left(closing), [anchor.clone(), vec![70_000]].concat());

        // The peer claims it, and would have to wait for its money.
        let outlook = scene.round(&mut chain);
        assert!(!outlook.is_finished() && outlook.lost[0].contains("70000sat"), "{:?}", outlook.lost);
        let second = scene.peer_moves(forgotten, NUMBER - 1);
        scene.round(&mut chain);
        assert!(scene.left(second).is_empty());
    }
}

/// The preimage of a forwarded payment shows when its recipient claims it on the chain.
#[test]
fn preimages_are_learned_from_the_chain() {
    let scene = Scene::new(true);
    let closing = scene.peer_publishes(NUMBER);
    let mut chain = Chain::default();
    let mut claimable = || {
        let outlook = scene.rescue.look(&mut chain, FEERATE).unwrap();
        outlook.tasks.iter().any(|task| task.amount == Amount::from_sat(40_000))
    };
    assert!(!claimable());
    let witness = Witness::from_slice(&[vec![1; 71], UNKNOWN.to_vec(), vec![2; 133]]);
    let claim = spend(scene.output(closing, 20_000), witness, ScriptBuf::new());
    scene.world().mine(vec![claim]);
    assert!(claimable());
}

/// The preimage of a payment that the signer has not seen.
const UNKNOWN: [u8; 32] = [8; 32];

fn hash_of(preimage: [u8; 32]) -> Bytes<32> {
    Bytes(sha256::Hash::hash(&preimage).to_byte_array())
}

/// A channel of 1,000,000 sat in the guard's record, and a chain that has its funding output.
struct Scene {
    rescue: Rescue,
    world: Arc<Mutex<World>>,
    peer: InMemorySigner,
    parameters: ChannelTransactionParameters,
    _login: tempfile::NamedTempFile,
}

impl Scene {
    fn new(anchors: bool) -> Self {
        let keys = NodeKeys::new(Zeroizing::new([1; 32]), Network::Regtest).unwrap();
        let peer = KeysManager::new(&[2; 32], 42, 7, true).derive_channel_keys(&[6; 32]);
        let parameters = ChannelTransactionParameters {
            holder_pubkeys: keys.channel(&ID).public_keys(None),
            holder_selected_contest_delay: DELAYS[0],
            is_outbound_from_holder: true,
            counterparty_parameters: Some(CounterpartyChannelTransactionParameters {
                pubkeys: peer.pubkeys(secp()),
                selected_contest_delay: DELAYS[1],
            }),
            funding_outpoint: Some(LdkOutPoint { txid: Txid::from_byte_array([8; 32]), index: 1 }),
            splice_parent_funding_txid: None,
            channel_type_features: match anchors {
                true => ChannelTypeFeatures::anchors_zero_htlc_fee_and_dependencies(),
                false => ChannelTypeFeatures::only_static_remote_key(),
            },
            channel_value_satoshis: 1_000_000,
        };
        let mut world = World { height: START, ..World::default() };
        let funding = parameters.funding_outpoint.unwrap().into_bitcoin_outpoint();
        world.coins.insert(funding, (funding_output(&parameters).unwrap(), START - 100));
        let (key, (fingerprint, path)) = keys.wallet().first_key();
        world.home = wallet_address(&keys, Network::Regtest).script_pubkey();
        world.descriptor = format!("wpkh([{fingerprint}/{path}]{key})#00000000");
        let coin = OutPoint { txid: Txid::from_byte_array([7; 32]), vout: 0 };
        world.coins.insert(coin, (TxOut { value: COIN, script_pubkey: world.home.clone() }, START - 50));
        world.mine(vec![]);

        let store = Arc::new(EmbeddedStore::in_memory().unwrap());
        let guard = Guard::open(store, &keys.guard_records_key(), Bytes([2; 33]), "regtest").unwrap();
        let home = world.home.clone();
        let world = Arc::new(Mutex::new(world));
        let login = tempfile::NamedTempFile::new().unwrap();
        let bitcoind = Bitcoind { address: serve(Arc::clone(&world)), login_file: login.path().to_owned() };
        let rules = RulesConfig::default();
        let network = Network::Regtest;
        let rescue = Rescue { network, keys, guard, rules, bitcoind, home, first_block: Some(START + 1) };
        let scene = Self { rescue, world, peer, parameters, _login: login };
        let state = scene.state();
        let recorded = scene.rescue.guard.decide(|draft| {
            draft.set_channel(ID, state.clone());
            Ok(())
        });
        recorded.unwrap();
        scene
    }

    /// The record after both sides have signed commitment 1, and the peer has revoked commitment 0.
    fn state(&self) -> ChannelState {
        let (_, wire) = parameters_to_wire(&self.parameters).unwrap();
        let outpoint = FundingOutpoint { txid: Bytes([8; 32]), vout: 1 };
        let mut state = ChannelState::default();
        let point = |number| Bytes(self.point(Side::Counterparty, number).serialize());
        state.counterparty.points = [(0, point(0)), (1, point(1))].into();
        state.counterparty.secrets.add(0, self.peer.release_commitment_secret(ldk(0)).unwrap());
        (state.counterparty.newest, state.counterparty.revoked) = (Some(1), Some(0));
        (state.holder.newest, state.holder.revoked) = (Some(1), Some(0));

        let (mut holder, mut counterparty) = (BTreeMap::new(), BTreeMap::new());
        for side in [Side::Holder, Side::Counterparty] {
            let commitment = self.commitment(side, NUMBER);
            let txid = Bytes(commitment.trust().txid().to_byte_array());
            let recorded = Commitment { content: Bytes([3; 32]), txid };
            let listed = |htlc: &HTLCOutputInCommitment| Listed {
                outgoing: htlc.offered == (side == Side::Holder),
                amount_msat: htlc.amount_msat,
                expiry: htlc.cltv_expiry,
                hash: Bytes(htlc.payment_hash.0),
            };
            let trimmed = Listed { outgoing: true, amount_msat: 100_000, expiry: START + 30, hash: Bytes([4; 32]) };
            let mut htlcs: Vec<_> = self.fields(side, NUMBER).htlcs.iter().map(listed).collect();
            htlcs.push(trimmed);
            let preimages = vec![(hash_of(PREIMAGE), Bytes(PREIMAGE))];
            let money = Money { balance_msat: 608_000_000, htlcs, preimages };
            state.ledger.commit(Place::Commitment(side, NUMBER), &money);
            if side == Side::Counterparty {
                counterparty.insert(NUMBER, recorded);
                continue;
            }
            holder.insert(NUMBER, recorded);
            let mirrored = self.mirrored();
            let signed = self.peer.sign_counterparty_commitment(&mirrored, &commitment, vec![], vec![], secp());
            let (signature, htlcs) = signed.unwrap();
            let signatures = std::iter::once(&signature).chain(&htlcs);
            state.endorsements.insert(NUMBER, Endorsement::new(&self.fields(side, NUMBER), signatures, &money));
        }
        let parameters = Parameters { encoded: wire.encode_to_vec(), lasting: Bytes([0; 32]), parent: None };
        state.fundings = vec![Funding { outpoint, parameters, counterparty, holder }];
        state
    }

    /// The channel as the peer sees it.
    fn mirrored(&self) -> ChannelTransactionParameters {
        ChannelTransactionParameters {
            holder_pubkeys: self.peer.pubkeys(secp()),
            holder_selected_contest_delay: DELAYS[1],
            is_outbound_from_holder: false,
            counterparty_parameters: Some(CounterpartyChannelTransactionParameters {
                pubkeys: self.parameters.holder_pubkeys.clone(),
                selected_contest_delay: DELAYS[0],
            }),
            ..self.parameters.clone()
        }
    }

    fn point(&self, side: Side, number: u64) -> bitcoin::secp256k1::PublicKey {
        let ours = self.rescue.keys.channel(&ID);
        match side {
            Side::Holder => ours.per_commitment_point(CommitmentNumber::new("n", number).unwrap()),
            Side::Counterparty => self.peer.get_per_commitment_point(ldk(number), secp()).unwrap(),
        }
    }

    /// One payment from us, one to us with a known preimage, and one whose preimage is unknown. The revoked commitment
    /// had another one.
    fn fields(&self, side: Side, number: u64) -> CommitmentFields {
        let htlc = |outgoing, sat: u64, hash: Bytes<32>| HTLCOutputInCommitment {
            offered: outgoing == (side == Side::Holder),
            amount_msat: sat * 1000,
            cltv_expiry: START + 20,
            payment_hash: PaymentHash(hash.0),
            transaction_output_index: None,
        };
        let mut htlcs = vec![
            htlc(true, 20_000, Bytes([1; 32])),
            htlc(false, 30_000, hash_of(PREIMAGE)),
            htlc(false, 40_000, hash_of(UNKNOWN)),
        ];
        let mut balances = [608_000, 300_000];
        if number < NUMBER {
            htlcs.push(htlc(true, 70_000, Bytes([2; 32])));
            balances[0] -= 70_000;
        }
        let ours_first = side == Side::Holder;
        CommitmentFields {
            number: CommitmentNumber::new("n", number).unwrap(),
            per_commitment_point: self.point(side, number),
            to_broadcaster_sat: balances[usize::from(!ours_first)],
            to_countersignatory_sat: balances[usize::from(ours_first)],
            feerate_sat_per_kw: 500,
            htlcs,
        }
    }

    fn commitment(&self, side: Side, number: u64) -> CommitmentTransaction {
        let directed = match side {
            Side::Holder => self.parameters.as_holder_broadcastable(),
            Side::Counterparty => self.parameters.as_counterparty_broadcastable(),
        };
        self.fields(side, number).build(&directed, secp()).unwrap()
    }

    fn funding(&self) -> OutPoint {
        self.parameters.funding_outpoint.unwrap().into_bitcoin_outpoint()
    }

    fn world(&self) -> std::sync::MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    /// The next block has a commitment of the peer.
    fn peer_publishes(&self, number: u64) -> Txid {
        let commitment = self.commitment(Side::Counterparty, number);
        let built = commitment.trust().built_transaction().transaction.clone();
        self.world().mine(vec![built]);
        commitment.trust().txid()
    }

    /// The peer takes an HTLC output of its own commitment, with a second-level transaction.
    fn peer_moves(&self, outpoint: OutPoint, number: u64) -> Txid {
        let (point, theirs) = (self.point(Side::Counterparty, number), self.peer.pubkeys(secp()));
        let keys = TxCreationKeys::from_channel_static_keys(&point, &theirs, &self.parameters.holder_pubkeys, secp());
        let delayed =
            get_revokeable_redeemscript(&keys.revocation_key, DELAYS[0], &keys.broadcaster_delayed_payment_key);
        let second = spend(outpoint, Witness::new(), delayed.to_p2wsh());
        let txid = second.compute_txid();
        self.world().mine(vec![second]);
        txid
    }

    /// One round of the command, and a block.
    fn round(&self, chain: &mut Chain) -> Outlook {
        let outlook = self.rescue.look(chain, FEERATE).unwrap();
        let report = |task: &Task, done: &str| assert!(done.starts_with("published "), "{task}: {done}");
        self.rescue.carry_out(&outlook, FEERATE, report).unwrap();
        // Nothing changes if it is interrupted and runs again.
        self.rescue.carry_out(&outlook, FEERATE, |_, _| ()).unwrap();
        self.world().mine_mempool();
        outlook
    }

    /// Repeats the command until nothing is left, and returns what has arrived.
    fn bring_home(&self) -> u64 {
        let mut chain = Chain::default();
        for _ in 0..100 {
            if self.round(&mut chain).is_finished() {
                let world = self.world();
                let home = world.coins.values().filter(|(output, _)| output.script_pubkey == world.home);
                let sat = home.map(|(output, _)| output.value.to_sat()).sum::<u64>();
                // The coin that was there before, unless it had to pay a fee.
                return sat - if world.coins.contains_key(&world.first_coin()) { COIN.to_sat() } else { 0 };
            }
        }
        panic!("it does not end");
    }

    /// The unspent outputs of a transaction.
    fn left(&self, txid: Txid) -> Vec<u64> {
        let world = self.world();
        let left = world.coins.iter().filter(|(outpoint, _)| outpoint.txid == txid);
        let mut left: Vec<_> = left.map(|(_, (output, _))| output.value.to_sat()).collect();
        left.sort();
        left
    }

    fn output(&self, txid: Txid, sat: u64) -> OutPoint {
        let world = self.world();
        let is_it = |(outpoint, (output, _)): &(&OutPoint, &(TxOut, u32))| {
            outpoint.txid == txid && output.value.to_sat() == sat
        };
        *world.coins.iter().find(is_it).unwrap().0
    }
}

/// A transaction that nobody has signed.
fn spend(previous_output: OutPoint, witness: Witness, script_pubkey: ScriptBuf) -> Transaction {
    Transaction {
        version: Version::TWO,
        lock_time: LockTime::ZERO,
        input: vec![TxIn { previous_output, witness, ..TxIn::default() }],
        output: vec![TxOut { value: Amount::from_sat(10_000), script_pubkey }],
    }
}

/// LDK counts commitments down.
fn ldk(number: u64) -> u64 {
    CommitmentNumber::new("n", number).unwrap().to_ldk()
}

/// A chain, as far as a rescue looks at it. It accepts only transactions that Bitcoin Core would.
#[derive(Default)]
struct World {
    height: u32,
    blocks: Vec<Block>,
    /// With the height of their blocks.
    coins: HashMap<OutPoint, (TxOut, u32)>,
    spenders: HashMap<OutPoint, Txid>,
    mempool: Vec<Transaction>,
    home: ScriptBuf,
    descriptor: String,
}

impl World {
    fn first_coin(&self) -> OutPoint {
        OutPoint { txid: Txid::from_byte_array([7; 32]), vout: 0 }
    }

    fn spender(&self, outpoint: &OutPoint) -> Txid {
        self.spenders[outpoint]
    }

    fn mine_mempool(&mut self) {
        let transactions = std::mem::take(&mut self.mempool);
        self.mine(transactions);
    }

    fn mine(&mut self, transactions: Vec<Transaction>) {
        self.height += 1;
        let height = self.height;
        for transaction in &transactions {
            let txid = transaction.compute_txid();
            for input in &transaction.input {
                self.coins.remove(&input.previous_output).expect("it spends an unspent output");
                self.spenders.insert(input.previous_output, txid);
            }
            let outputs = (0..).zip(&transaction.output);
            self.coins.extend(outputs.map(|(vout, output)| (OutPoint { txid, vout }, (output.clone(), height))));
        }
        let before = self.blocks.last().map_or(BlockHash::all_zeros(), Block::block_hash);
        self.blocks.push(block(height, before, transactions));
    }

    fn block(&self, height: u64) -> Option<&Block> {
        self.blocks.get(usize::try_from(height).ok()?.checked_sub(START as usize + 1)?)
    }

    /// An output that the next transaction may spend, and the height of its block.
    fn coin(&self, outpoint: &OutPoint) -> Option<(TxOut, u32)> {
        let parent = self.mempool.iter().find(|transaction| transaction.compute_txid() == outpoint.txid);
        let unconfirmed = parent.map(|parent| (parent.output[outpoint.vout as usize].clone(), self.height + 1));
        self.coins.get(outpoint).cloned().or(unconfirmed)
    }

    fn accept(&mut self, transaction: Transaction) -> Result<(), String> {
        let txid = transaction.compute_txid();
        if self.mempool.iter().any(|other| other.compute_txid() == txid) {
            return Ok(());
        }
        let lock_time = transaction.lock_time.to_consensus_u32();
        // Larger ones are times, long past.
        if lock_time < 500_000_000 && lock_time > self.height {
            return Err("non-final".into());
        }
        let spends = |other: &Transaction, outpoint| other.input.iter().any(|input| input.previous_output == outpoint);
        let (encoded, mut value) = (serialize(&transaction), Amount::ZERO);
        for (i, input) in transaction.input.iter().enumerate() {
            let (output, height) = self.coin(&input.previous_output).ok_or("bad-txns-inputs-missingorspent")?;
            if self.mempool.iter().any(|other| spends(other, input.previous_output)) {
                return Err("insufficient fee, rejecting replacement".into());
            }
            let sequence = input.sequence.0;
            if sequence >> 31 == 0 && height + (sequence & 0xffff) > self.height + 1 {
                return Err("non-BIP68-final".into());
            }
            value += output.value;
            let script = output.script_pubkey.as_bytes();
            bitcoinconsensus::verify(script, output.value.to_sat(), &encoded, i)
                .map_err(|error| format!("input {i}: {error:?}"))?;
        }
        let paid: Amount = transaction.output.iter().map(|output| output.value).sum();
        let fee = value.checked_sub(paid).ok_or("bad-txns-in-belowout")?;
        if fee < FeeRate::BROADCAST_MIN * transaction.weight() {
            return Err("min relay fee not met".into());
        }
        self.mempool.push(transaction);
        Ok(())
    }

    fn answer(&mut self, method: &str, parameters: &Value) -> Result<Value, String> {
        let outpoint = |txid: &Value, vout: &Value| OutPoint {
            txid: txid.as_str().unwrap().parse().unwrap(),
            vout: vout.as_u64().unwrap() as u32,
        };
        let transaction = |hex: &Value| deserialize_hex::<Transaction>(hex.as_str().unwrap()).unwrap();
        Ok(match method {
            "getblockcount" => json!(self.height),
            "getblockhash" => {
                let block = self.block(parameters[0].as_u64().unwrap()).ok_or("Block height out of range")?;
                json!(block.block_hash().to_string())
            }
            "getblock" => {
                let is_it = |block: &&Block| parameters[0] == block.block_hash().to_string();
                json!(serialize_hex(self.blocks.iter().find(is_it).unwrap()))
            }
            "gettxout" => match self.coins.contains_key(&outpoint(&parameters[0], &parameters[1])) {
                true => json!({}),
                false => Value::Null,
            },
            "gettxspendingprevout" => {
                let spent = |output: &Value| {
                    let outpoint = outpoint(&output["txid"], &output["vout"]);
                    let mut inputs = self.mempool.iter().flat_map(|transaction| &transaction.input);
                    match inputs.any(|input| input.previous_output == outpoint) {
                        true => json!({ "spendingtxid": "" }),
                        false => json!({}),
                    }
                };
                parameters[0].as_array().unwrap().iter().map(spent).collect()
            }
            "scantxoutset" => {
                let ours = self.coins.iter().filter(|(_, (output, _))| output.script_pubkey == self.home);
                let describe = |(outpoint, (output, _)): (&OutPoint, &(TxOut, u32))| {
                    json!({
                        "txid": outpoint.txid.to_string(),
                        "vout": outpoint.vout,
                        "amount": output.value.to_btc(),
                        "desc": self.descriptor,
                    })
                };
                json!({ "unspents": ours.map(describe).collect::<Vec<_>>() })
            }
            "sendrawtransaction" => self.accept(transaction(&parameters[0])).map(|()| Value::Null)?,
            "submitpackage" => {
                for one in parameters[0].as_array().unwrap() {
                    self.accept(transaction(one))?;
                }
                json!({ "package_msg": "success" })
            }
            other => panic!("{other} is not expected"),
        })
    }
}

fn block(height: u32, prev_blockhash: BlockHash, txdata: Vec<Transaction>) -> Block {
    let header = Header {
        version: BlockVersion::TWO,
        prev_blockhash,
        merkle_root: TxMerkleNode::all_zeros(),
        time: height,
        bits: CompactTarget::from_consensus(0),
        nonce: 0,
    };
    Block { header, txdata }
}

/// Answers like bitcoind's RPC, and returns the address.
fn serve(world: Arc<Mutex<World>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let request = request(&mut stream);
            let method = request["method"].as_str().unwrap();
            let answer = match world.lock().unwrap().answer(method, &request["params"]) {
                Ok(result) => json!({ "result": result, "error": null }),
                Err(message) => json!({ "result": null, "error": { "code": -26, "message": message } }),
            };
            write!(stream, "HTTP/1.1 200 OK\r\n\r\n{answer}").unwrap();
        }
    });
    address
}

fn request(stream: &mut TcpStream) -> Value {
    let mut read = vec![];
    loop {
        let mut bytes = vec![0; 1 << 16];
        let count = stream.read(&mut bytes).unwrap();
        assert!(count > 0, "the request ends early");
        read.extend(&bytes[..count]);
        let body = read.windows(4).position(|end| end == b"\r\n\r\n").map(|end| &read[end + 4..]);
        if let Some(Ok(request)) = body.map(serde_json::from_slice) {
            return request;
        }
    }
}
