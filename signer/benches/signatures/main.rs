//! Durable signatures of counterparty commitments over mutual TLS: how many a second, how long each takes, and how many
//! the processor could make if it did nothing else.
//!
//! One signer has its guard in a folder. Each channel makes one call after another, as a leader does: the call for
//! commitment n also reveals the secret that revokes n - 2. The signer commits both before it answers.
//!
//! Half of the HTLCs are ours. In each commitment, a new HTLC from the peer replaces the oldest one. There are no orders, so
//! the allowance pays for ours in the first commitment that has them.
//!
//! [`rules`] measures what the rules cost.

mod rules;

use std::{
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bitcoin::{
    Network,
    hashes::{Hash, sha256},
    secp256k1::{Message, Secp256k1, SecretKey},
};
use holdfast_proto::{
    identity::{Identity, Role},
    lightning::{CommitmentNumber, public_keys_to_wire},
    pki,
    signer::v1::{self, signer_client::SignerClient, step::Call, step_answer::Answer},
    tls::{self, Credentials},
};
use holdfast_signer::{
    custody::SeedOnly,
    guard::EmbeddedStore,
    keys::NodeKeys,
    rules::RulesConfig,
    service::{SignerCore, serve},
};
use tokio::{net::TcpListener, task::JoinSet};
use tonic::transport::Channel;
use zeroize::Zeroizing;

const SEED: [u8; 32] = [42; 32];
const RUN: Duration = Duration::from_secs(2);
const BARE_RUN: Duration = Duration::from_millis(500);
/// More than one channel reaches in a run.
const COMMITMENTS: u64 = 10_000;
const CHANNEL_SAT: u64 = 10_000_000;
/// The peer's balance if its HTLCs fail.
const PEER_SAT: u64 = 1_000_000;
const HTLC_SAT: u64 = 1_000;
const FEERATE_SAT_PER_KW: u32 = 253;

fn custody() -> Arc<SeedOnly> {
    Arc::new(SeedOnly::new("file", &SEED.into()).unwrap())
}

#[tokio::main]
async fn main() {
    // First, because it measures memory, and would reuse what the rest has freed.
    rules::measure_growth();
    rules::measure();

    let folder = tempfile::tempdir().unwrap();
    pki::init(&folder.path().join("ca"), "bench").unwrap();
    let store = Arc::new(EmbeddedStore::create(&folder.path().join("guard")).unwrap());
    let core = SignerCore::new(custody(), Network::Regtest, store, RulesConfig::default()).unwrap();
    let operator = Identity::new("bench", Role::Operator, "one").unwrap();
    let limits = v1::SetLimitsRequest { daily_allowance_sat: Some(1000 * CHANNEL_SAT) };
    core.set_limits(&operator, limits).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let credentials_of = |role| credentials(folder.path(), role);
    tokio::spawn(serve(Arc::new(core), listener, credentials_of(Role::Signer), std::future::pending()));
    let replica = credentials_of(Role::Replica);
    let connected = tls::connect(&endpoint, &replica, Role::Signer, Duration::from_secs(5)).await.unwrap();
    let mut client = SignerClient::new(connected).max_decoding_message_size(1 << 20);
    client.announce_term(v1::AnnounceTermRequest { term: 1 }).await.unwrap();

    println!("Signatures of counterparty commitments, each recorded on disk, over mutual TLS.");
    println!("'bare' signs and verifies the same number of hashes with libsecp256k1, on as many threads as there are");
    println!("processors and channels.");
    println!("HTLCs  channels  commitments/s      p50      p99     bare/s  bare/ours");
    let peer = Arc::new(Peer::new());
    let mut next_id = 0u64;
    for htlcs in [0, 10, 100] {
        for channels in [1, 16] {
            let mut registered = Vec::new();
            for _ in 0..channels {
                next_id += 1;
                registered.push(register(&mut client, &peer, next_id).await);
            }
            let started = Instant::now();
            let mut runs = JoinSet::new();
            for of in registered {
                runs.spawn(run(client.clone(), Arc::clone(&peer), of, htlcs));
            }
            let mut latencies = runs.join_all().await.concat();
            let rate = latencies.len() as f64 / started.elapsed().as_secs_f64();
            latencies.sort();
            let at = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1000.0;
            let (p50, p99) = (at(50), at(99));
            let bare = bare(htlcs, channels);
            let ratio = bare / rate;
            println!("{htlcs:5} {channels:9} {rate:14.0} {p50:6.2}ms {p99:6.2}ms {bare:10.0} {ratio:10.2}");
        }
    }
}

fn credentials(folder: &Path, role: Role) -> Credentials {
    let issued = pki::issue(&folder.join("ca"), role, "one", folder, Duration::from_secs(3600)).unwrap();
    Credentials::load(&issued.certificate, &issued.key, &issued.ca).unwrap()
}

/// The other end of all channels. It has the same keys in each, so that its secrets and points are ready before a run.
struct Peer {
    public: v1::ChannelPublicKeys,
    /// The secret and the point of each commitment.
    commitments: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Peer {
    fn new() -> Self {
        let keys = NodeKeys::new(Zeroizing::new([7; 32]), Network::Regtest).unwrap().channel(&[9; 32]);
        let commitment = |number| {
            let number = CommitmentNumber::new("number", number).unwrap();
            (keys.per_commitment_secret(number).to_vec(), keys.per_commitment_point(number).serialize().to_vec())
        };
        Self {
            public: public_keys_to_wire(&keys.public_keys(None)),
            commitments: (0..COMMITMENTS).map(commitment).collect(),
        }
    }
}

async fn register(client: &mut SignerClient<Channel>, peer: &Peer, id: u64) -> v1::ChannelRef {
    let mut keys_id = [0; 32];
    keys_id[..8].copy_from_slice(&id.to_be_bytes());
    let keys_id = keys_id.to_vec();
    let of = v1::ChannelRef {
        channel_keys_id: keys_id.clone(),
        funding_outpoint: Some(v1::OutPoint { txid: sha256::Hash::hash(&keys_id).to_byte_array().to_vec(), vout: 0 }),
    };
    let request =
        v1::GetChannelPublicKeysRequest { term: 1, channel_keys_id: keys_id, splice_parent_funding_txid: None };
    let parameters = v1::ChannelParameters {
        holder_pubkeys: Some(client.get_channel_public_keys(request).await.unwrap().into_inner()),
        holder_selected_contest_delay: 144,
        is_outbound_from_holder: true,
        counterparty_pubkeys: Some(peer.public.clone()),
        counterparty_selected_contest_delay: 144,
        splice_parent_funding_txid: None,
        channel_type: v1::ChannelType::AnchorsZeroFeeHtlc.into(),
        channel_value_sat: CHANNEL_SAT,
    };
    let request = v1::RegisterFundingRequest { term: 1, channel: Some(of.clone()), parameters: Some(parameters) };
    client.register_funding(request).await.unwrap();
    of
}

/// Advances one channel for the time `RUN`, and returns the latencies of its signatures.
async fn run(mut client: SignerClient<Channel>, peer: Arc<Peer>, of: v1::ChannelRef, htlcs: u64) -> Vec<Duration> {
    let (started, mut latencies) = (Instant::now(), vec![]);
    for number in 0..COMMITMENTS {
        if started.elapsed() > RUN {
            break;
        }
        let revocation = number.checked_sub(2).map(|revoked| {
            Call::ValidateCounterpartyRevocation(v1::ValidateCounterpartyRevocationRequest {
                term: 1,
                channel_keys_id: of.channel_keys_id.clone(),
                number: revoked,
                secret: peer.commitments[revoked as usize].0.clone(),
            })
        });
        let signature = Call::SignCounterpartyCommitment(v1::SignCounterpartyCommitmentRequest {
            term: 1,
            channel: Some(of.clone()),
            // The first commitment of a channel has no HTLCs.
            commitment: Some(commitment(&peer, &of, number, if number == 0 { 0 } else { htlcs })),
            ..Default::default()
        });
        let steps = revocation.into_iter().chain([signature]).map(|call| v1::Step { call: Some(call) }).collect();
        let asked = Instant::now();
        let request = v1::AdvanceRequest { term: 1, steps, ..Default::default() };
        let answers = client.advance(request).await.unwrap().into_inner().answers;
        latencies.push(asked.elapsed());
        let answer = answers.into_iter().last().and_then(|last| last.answer);
        assert!(matches!(answer, Some(Answer::SignCounterpartyCommitment(_))), "commitment {number}: {answer:?}");
    }
    latencies
}

fn commitment(peer: &Peer, of: &v1::ChannelRef, number: u64, htlcs: u64) -> v1::Commitment {
    let from_each = htlcs / 2;
    let htlc = |offered, payment: u64| v1::Htlc {
        offered,
        amount_msat: HTLC_SAT * 1000,
        cltv_expiry: 500,
        payment_hash: sha256::Hash::hash(&[&of.channel_keys_id[..], &payment.to_be_bytes()].concat())
            .to_byte_array()
            .to_vec(),
    };
    let theirs = (number..number + from_each).map(|payment| htlc(true, payment));
    let ours = (0..from_each).map(|payment| htlc(false, 2 * COMMITMENTS + payment));
    // BOLT 3: the weight of a commitment with anchors, and the value of both anchors.
    let costs_sat = u64::from(FEERATE_SAT_PER_KW) * (1124 + 172 * 2 * from_each) / 1000 + 660;
    let to_broadcaster_sat = PEER_SAT - from_each * HTLC_SAT;
    v1::Commitment {
        number,
        per_commitment_point: peer.commitments[number as usize].1.clone(),
        to_broadcaster_sat,
        to_countersignatory_sat: CHANNEL_SAT - to_broadcaster_sat - 2 * from_each * HTLC_SAT - costs_sat,
        feerate_sat_per_kw: FEERATE_SAT_PER_KW,
        htlcs: theirs.chain(ours).collect(),
        trimmed: vec![],
        outcomes: None,
    }
}

/// How many commitments' signatures the processor makes a second. Like the signer, it verifies each.
fn bare(htlcs: u64, channels: usize) -> f64 {
    let threads = thread::available_parallelism().unwrap().get().min(channels);
    let count = || {
        let (secp, key) = (Secp256k1::new(), SecretKey::from_slice(&SEED).unwrap());
        let public = key.public_key(&secp);
        let (started, mut signed) = (Instant::now(), 0u64);
        while started.elapsed() < BARE_RUN {
            for htlc in 0..=htlcs {
                let message = Message::from_digest(sha256::Hash::hash(&(signed + htlc).to_be_bytes()).to_byte_array());
                secp.verify_ecdsa(&message, &secp.sign_ecdsa_low_r(&message, &key), &public).unwrap();
            }
            signed += 1;
        }
        signed as f64 / started.elapsed().as_secs_f64()
    };
    thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|_| scope.spawn(count)).collect();
        running.into_iter().map(|thread| thread.join().unwrap()).sum()
    })
}
