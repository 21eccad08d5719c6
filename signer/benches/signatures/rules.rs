//! Measures the cost of the rules: time for a signature and for a payment, and the memory and the records that they
//! need.
//!
//! The signer runs without a network and without a disk. All its channels hold the same number of pending HTLCs. Then it
//! sends payments through one of them. They have no order.

use std::{
    collections::BTreeMap,
    fs, mem,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bitcoin::{
    Network, Txid,
    hashes::{Hash, sha256},
};
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    lightning::{ChannelRef, CommitmentFields, CommitmentNumber, parameters_to_ldk, public_keys_to_wire},
    orders, pki,
    signer::v1::{self, approve_request::What, order::What as Ordered},
};
use holdfast_signer::{
    guard::{Changes, Commit, GuardStore, Name, Page, StoreError},
    keys::{ChannelKeys, NodeKeys},
    rules::RulesConfig,
    service::SignerCore,
};
use lightning::chain::transaction::OutPoint;
use zeroize::Zeroizing;

use crate::{CHANNEL_SAT, FEERATE_SAT_PER_KW, HTLC_SAT, SEED, credentials, custody};

/// The most come first, while the process has no freed memory to reuse.
const CHANNELS: [u64; 3] = [1000, 100, 1];
const PAYMENTS: u8 = 20;
/// The guard's growth is measured after each of these channels has sent as many payments.
const GROWTH: (u64, u64) = (8, 4_000);

/// Sends payments with orders, which leave the most behind.
pub fn measure_growth() {
    let folder = tempfile::tempdir().unwrap();
    pki::init(&folder.path().join("ca"), "bench").unwrap();
    let [own, operator] = [Role::Signer, Role::Operator].map(|role| credentials(folder.path(), role));
    let mut bench = Bench::new();
    bench.signer = bench.signer.with_credentials(own);
    let (node_id, before) = (bench.signer.status().node_id, resident_bytes());
    println!("The guard's growth with ordered payments, in kB. Records and memory are freed when the orders expire.");
    println!("payments    journal    records     memory");
    for id in 1..=GROWTH.0 {
        let mut channel = Channel::new(id);
        bench.fill(&mut channel, 0);
        let order =
            |payment| orders::sign(&operator, &node_id, Duration::from_secs(3600), Ordered::Payment(payment)).ok();
        (0..GROWTH.1).for_each(|_| bench.pay(&mut channel, order));
        let (journal, records) = (bench.store.journal.load(Ordering::Relaxed), bench.store.bytes(|_| true));
        let [journal, records, memory] = [journal, records, resident_bytes().saturating_sub(before)].map(|b| b / 1000);
        println!("{:8} {journal:10} {records:10} {memory:10}", id * GROWTH.1);
    }
    println!();
    // The next measurement must not reuse its memory.
    mem::forget(bench);
}

pub fn measure() {
    println!(
        "Time in the rules, for a signature of a commitment and for all calls of a sent payment. 'whole' is the time"
    );
    println!(
        "of these calls without network and disk. 'record' and 'memory' are for each channel, and for each HTLC in it."
    );
    println!("channels  HTLCs  signature    payment      whole   record B  per HTLC   memory B  per HTLC");
    for count in CHANNELS {
        let mut bench = Bench::new();
        let mut channels: Vec<_> = (0..count).map(Channel::new).collect();
        let before = resident_bytes();
        let mut idle = None;
        for htlcs in [0, 10, 100] {
            channels.iter_mut().for_each(|channel| bench.fill(channel, htlcs));
            let record = bench.store.bytes(|name| matches!(name, Name::Channel(_))) / count;
            let memory = resident_bytes().saturating_sub(before) / count;
            let (idle_record, idle_memory) = *idle.get_or_insert((record, memory));
            let size = |bytes: u64, idle| format!("{bytes:10} {:9}", bytes.saturating_sub(idle) / htlcs.max(1));
            let memory = if count == CHANNELS[0] { size(memory, idle_memory) } else { String::new() };

            bench.spent = Spent::default();
            (0..PAYMENTS).for_each(|_| bench.pay(&mut channels[0], |_| None));
            // A payment needs two signatures.
            let Spent { signatures, rules, whole } = bench.spent;
            let [signature, payment, whole] =
                [signatures / 2.0, rules, whole].map(|sum| sum * 1e6 / f64::from(PAYMENTS));
            let record = size(record, idle_record);
            println!("{count:8} {htlcs:6} {signature:8.0}us {payment:8.0}us {whole:8.0}us {record} {memory}");
        }
    }
    println!();
}

struct Bench {
    signer: SignerCore,
    store: Arc<Sizes>,
    replica: Identity,
    keys: NodeKeys,
    /// The peer has the same keys in all channels.
    peer: ChannelKeys,
    spent: Spent,
}

/// In seconds.
#[derive(Clone, Copy, Default)]
struct Spent {
    signatures: f64,
    rules: f64,
    whole: f64,
}

/// A channel that the peer has funded.
struct Channel {
    keys_id: [u8; 32],
    /// Of the next commitment of both sides.
    number: u64,
    ours_sat: u64,
    incoming: u64,
    outgoing: Option<[u8; 32]>,
}

impl Bench {
    fn new() -> Self {
        let rules = RulesConfig {
            max_daily_loss_sat: Some(1_000_000_000),
            channel_places: Some(1_000_000),
            ..RulesConfig::default()
        };
        let store = Arc::new(Sizes::default());
        let signer = SignerCore::new(custody(), Network::Regtest, store.clone(), rules).unwrap();
        let replica = Identity::new("bench", Role::Replica, "one").unwrap();
        signer.announce_term(&replica, v1::AnnounceTermRequest { term: 1 }).unwrap();
        let [keys, peer] = [SEED, [7; 32]].map(|seed| NodeKeys::new(Zeroizing::new(seed), Network::Regtest).unwrap());
        Self { signer, store, replica, keys, peer: peer.channel(&[9; 32]), spent: Spent::default() }
    }

    /// Lets the peer offer this many HTLCs. Opens the channel if it is new.
    fn fill(&mut self, channel: &mut Channel, htlcs: u64) {
        if channel.number == 0 {
            let parameters = Some(parameters(&self.keys.channel(&channel.keys_id), &self.peer, false));
            let request = v1::RegisterFundingRequest { term: 1, channel: channel.reference(), parameters };
            self.call(SignerCore::register_funding, request);
        }
        channel.incoming = htlcs;
        self.advance(channel, vec![]);
    }

    fn pay(&mut self, channel: &mut Channel, order: impl Fn(v1::Payment) -> Option<v1::SignedOrder>) {
        let preimage = hash(&[&channel.keys_id[..], &channel.number.to_le_bytes()].concat());
        let payment = v1::Payment { payment_hash: hash(&preimage).to_vec(), amount_msat: HTLC_SAT * 1000 };
        let order = order(payment.clone());
        let request = v1::ApproveRequest { term: 1, order, what: Some(What::Payment(payment)), ..Default::default() };
        self.call(SignerCore::approve, request);
        channel.ours_sat -= HTLC_SAT;
        channel.outgoing = Some(hash(&preimage));
        self.advance(channel, vec![]);
        channel.outgoing = None;
        self.advance(channel, vec![preimage.to_vec()]);
    }

    /// Both sides get a new commitment, and revoke the one before.
    fn advance(&mut self, channel: &mut Channel, preimages: Vec<Vec<u8>>) {
        let sign = v1::SignCounterpartyCommitmentRequest {
            term: 1,
            channel: channel.reference(),
            commitment: Some(channel.commitment(&self.peer, false)),
            outbound_htlc_preimages: preimages.clone(),
            ..Default::default()
        };
        self.spent.signatures += self.call(SignerCore::sign_counterparty_commitment, sign);
        self.call(SignerCore::validate_holder_commitment, self.countersigned(channel, preimages));
        if let Some(number) = channel.number.checked_sub(1) {
            let (id, secret) = (channel.keys_id, self.peer.per_commitment_secret(nth(number)).to_vec());
            let hear =
                v1::ValidateCounterpartyRevocationRequest { term: 1, channel_keys_id: id.to_vec(), number, secret };
            self.call(SignerCore::validate_counterparty_revocation, hear);
            let release = v1::ReleaseCommitmentSecretRequest { term: 1, channel_keys_id: id.to_vec(), number };
            self.call(SignerCore::release_commitment_secret, release);
        }
        channel.number += 1;
    }

    /// Our next commitment, with the peer's signatures.
    fn countersigned(&self, channel: &Channel, preimages: Vec<Vec<u8>>) -> v1::ValidateHolderCommitmentRequest {
        let keys = self.keys.channel(&channel.keys_id);
        let commitment = channel.commitment(&keys, true);
        let theirs = parameters_to_ldk("parameters", &parameters(&self.peer, &keys, true), channel.funding()).unwrap();
        let fields = CommitmentFields::from_wire("commitment", &commitment).unwrap();
        let built = fields.build(&theirs.as_counterparty_broadcastable(), bitcoin::secp256k1::SECP256K1).unwrap();
        let signed = self.peer.sign_counterparty_commitment(&theirs, &built).unwrap();
        v1::ValidateHolderCommitmentRequest {
            term: 1,
            channel: channel.reference(),
            commitment: Some(commitment),
            counterparty_signature: signed.commitment.serialize_compact().to_vec(),
            counterparty_htlc_signatures: signed.htlcs.iter().map(|htlc| htlc.serialize_compact().to_vec()).collect(),
            outbound_htlc_preimages: preimages,
        }
    }

    /// Makes a call, and returns its time in the rules.
    fn call<Q, A>(&mut self, call: fn(&SignerCore, &Identity, Q) -> Result<A, Error>, request: Q) -> f64 {
        let (before, started) = (self.signer.rules_seconds(), Instant::now());
        call(&self.signer, &self.replica, request).unwrap();
        self.spent.whole += started.elapsed().as_secs_f64();
        let rules = self.signer.rules_seconds() - before;
        self.spent.rules += rules;
        rules
    }
}

impl Channel {
    fn new(id: u64) -> Self {
        Self { keys_id: hash(&id.to_be_bytes()), number: 0, ours_sat: CHANNEL_SAT / 2, incoming: 0, outgoing: None }
    }

    fn funding(&self) -> OutPoint {
        OutPoint { txid: Txid::from_byte_array(self.keys_id), index: 0 }
    }

    fn reference(&self) -> Option<v1::ChannelRef> {
        Some(ChannelRef { keys_id: self.keys_id, funding: self.funding() }.to_wire())
    }

    fn commitment(&self, broadcaster: &ChannelKeys, is_ours: bool) -> v1::Commitment {
        let htlc = |offered, hash: [u8; 32]| v1::Htlc {
            offered,
            amount_msat: HTLC_SAT * 1000,
            cltv_expiry: 500,
            payment_hash: hash.to_vec(),
        };
        let incoming =
            (0..self.incoming).map(|n| htlc(!is_ours, hash(&[&self.keys_id[..], &n.to_be_bytes()].concat())));
        let htlcs: Vec<_> = incoming.chain(self.outgoing.map(|hash| htlc(is_ours, hash))).collect();
        // The peer pays the fee, and may pay too much.
        let theirs_sat = CHANNEL_SAT - self.ours_sat - HTLC_SAT * htlcs.len() as u64 - 10_000;
        v1::Commitment {
            number: self.number,
            per_commitment_point: broadcaster.per_commitment_point(nth(self.number)).serialize().to_vec(),
            to_broadcaster_sat: if is_ours { self.ours_sat } else { theirs_sat },
            to_countersignatory_sat: if is_ours { theirs_sat } else { self.ours_sat },
            feerate_sat_per_kw: FEERATE_SAT_PER_KW,
            htlcs,
            trimmed: vec![],
            outcomes: None,
        }
    }
}

/// A store that keeps only its first commit and the sizes of the others, so that it needs hardly any memory.
#[derive(Default)]
struct Sizes {
    first: OnceLock<Changes>,
    sizes: Mutex<BTreeMap<Name, u64>>,
    journal: AtomicU64,
}

impl Sizes {
    fn bytes(&self, counts: impl Fn(&Name) -> bool) -> u64 {
        self.sizes.lock().unwrap().iter().filter(|(name, _)| counts(name)).map(|(_, bytes)| bytes).sum()
    }
}

impl GuardStore for Sizes {
    fn read(&self, _: u64) -> Result<Changes, StoreError> {
        Ok(self.first.get().cloned().unwrap_or_default())
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        let Commit { number, page, records, .. } = commit;
        self.first.get_or_init(|| Changes {
            newest: Some((*number, page.clone())),
            since: None,
            records: records.clone(),
        });
        self.sizes.lock().unwrap().extend(records.iter().map(|(name, record)| (*name, record.len() as u64)));
        self.journal.fetch_add(page.len() as u64, Ordering::Relaxed);
        Ok(true)
    }

    fn journal(&self, _: u64, _: usize) -> Result<Vec<Page>, StoreError> {
        Ok(vec![])
    }

    fn is_shared(&self) -> bool {
        false
    }
}

fn parameters(holder: &ChannelKeys, counterparty: &ChannelKeys, funds: bool) -> v1::ChannelParameters {
    v1::ChannelParameters {
        holder_pubkeys: Some(public_keys_to_wire(&holder.public_keys(None))),
        holder_selected_contest_delay: 144,
        is_outbound_from_holder: funds,
        counterparty_pubkeys: Some(public_keys_to_wire(&counterparty.public_keys(None))),
        counterparty_selected_contest_delay: 144,
        splice_parent_funding_txid: None,
        channel_type: v1::ChannelType::AnchorsZeroFeeHtlc.into(),
        channel_value_sat: CHANNEL_SAT,
    }
}

fn resident_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB")).unwrap();
    kilobytes.trim().parse::<u64>().unwrap() * 1024
}

fn hash(bytes: &[u8]) -> [u8; 32] {
    sha256::Hash::hash(bytes).to_byte_array()
}

fn nth(number: u64) -> CommitmentNumber {
    CommitmentNumber::new("number", number).unwrap()
}
