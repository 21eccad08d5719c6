//! Runs LDK's functional tests with `RemoteKeys` instead of LDK's own keys, and with the signer's rules: scenarios
//! with payments, closes and breaches. Bitcoin's script interpreter checks each transaction.
//!
//! The signer must refuse nothing. The tests lack what surrounds it, so this file adds it:
//! - LDK's test signer does not pass on what LDK has verified. So each signer hears from the peer's signer which
//!   commitments it has signed, and which secrets it has revealed ([`World`]).
//! - There are no orders, so this acts as the operator, who allows the payments that begin at the node ([`Books`]).
//! - There is no chain that the signer could check, so each channel counts as confirmed.
//! - Most tests use channels without anchors, so each channel counts as older than the limit on places.
//!
//! Some tests sign old states on purpose, to broadcast them later. The signer's keys do that without the signer
//! ([`Unguarded`]).
//!
//! `LDK_TEST=<name>,<name>` runs only some of them.

use std::{
    any::Any,
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    mem,
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bitcoin::{
    Network, ScriptBuf, Transaction, TxOut, Txid,
    absolute::LockTime,
    consensus::deserialize,
    secp256k1::{
        All, PublicKey, Scalar, Secp256k1, SecretKey,
        ecdh::SharedSecret,
        ecdsa::{RecoverableSignature, Signature},
        schnorr,
    },
};
use holdfast_proto::{
    identity::{Identity, Role},
    lightning::{ChannelRef, CommitmentFields, CommitmentNumber, htlc_to_ldk, parameters_to_ldk, parse},
};
use holdfast_signer::{
    custody::SeedOnly,
    guard::EmbeddedStore,
    keys::{ChannelKeys, HolderHtlc, NodeKeys},
    rules::{Blocks, RulesConfig},
    service::SignerCore,
};
use holdfast_signer_client::{
    Destinations, Error, Options, RemoteChannelSigner, RemoteKeys, Transport, for_each_call,
    v1::{self, step::Call},
};
use lightning::{
    ln::{
        chan_utils::{
            ChannelPublicKeys, ChannelTransactionParameters, ClosingTransaction, CommitmentTransaction,
            HTLCOutputInCommitment, HolderCommitmentTransaction,
        },
        inbound_payment::ExpandedKey,
        msgs::{UnsignedChannelAnnouncement, UnsignedGossipMessage},
        script::ShutdownScript,
    },
    offers::invoice::UnsignedBolt12Invoice,
    sign::{
        ChannelSigner, EntropySource, HTLCDescriptor, NodeSigner, OutputSpender, PeerStorageKey, PhantomKeysManager,
        ReceiveAuthKey, Recipient, SignerProvider, SpendableOutputDescriptor, ecdsa::EcdsaChannelSigner,
    },
    types::payment::PaymentPreimage,
    util::{
        dyn_signer::{DynKeysInterfaceTrait, DynSigner, DynSignerTrait, InnerSign},
        test_utils::{SIGNER_FACTORY, TestSignerFactory},
    },
};
use lightning_invoice::RawBolt11Invoice;
use zeroize::Zeroizing;

/// How many tests `lightning` 0.2.9 ships. Fewer would mean that some are not found any more.
const SHIPPED: usize = 144;

/// Tests that must fail, because Holdfast refuses a call that they need.
const REFUSED: [(&str, &str); 3] = [
    ("test_multiple_package_conflicts", ZERO_FEE),
    ("test_inbound_htlc_count_limit_with_unacked_removal", ZERO_FEE),
    ("test_inbound_htlc_value_limit_with_unacked_removal", ZERO_FEE),
];
const ZERO_FEE: &str = "its second round opens a channel with zero-fee commitments, a type that the contract lacks";

/// Tests that sign or reveal states by hand, as no node does. The signer would refuse that, so the keys alone serve them.
const BY_HAND: [(&str, &str); 5] = [
    ("test_counterparty_raa_skip_no_crash", "reveals the secrets of commitments that nothing has replaced"),
    ("test_fee_spike_violation_fails_htlc", "reveals a secret, and signs a commitment that LDK would not make"),
    ("test_dust_limit_fee_accounting", "reveals a secret, and signs a commitment that LDK would not make"),
    ("test_update_fee_that_funder_cannot_afford", "signs a commitment whose fee the funder cannot pay"),
    ("test_update_fee_that_saturates_subs", "signs a commitment whose fee the funder cannot pay"),
];

/// What may leave each node in a day without an order, in satoshi. It covers HTLCs without an output, because nothing here
/// lists them, and HTLCs that time out on the chain, because the signer does not see it. Most payments are worth 1,000 to
/// 8,000 satoshi, so it would not last if forwards cost something.
const SLACK_SAT: u64 = 30_000;

#[test]
fn ldks_functional_tests_pass_under_the_signers_rules() {
    SIGNER_FACTORY.set(Arc::new(Factory));
    let tests = lightning::get_xtests();
    assert_eq!(tests.len(), SHIPPED);

    let only = std::env::var("LDK_TEST").ok();
    let chosen: Vec<_> = tests.iter().filter(|test| only.as_ref().is_none_or(|name| name.split(',').any(|name| name == test.test_name))).collect();
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(Vec::new());
    if only.is_none() {
        // Tests that must panic would fill the screen with backtraces.
        panic::set_hook(Box::new(|_| {}));
    }
    let started = Instant::now();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(2, |n| n.get()) {
            scope.spawn(|| {
                while let Some(test) = chosen.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let refused = REFUSED.iter().find(|(name, _)| *name == test.test_name);
                    let by_hand = BY_HAND.iter().any(|(name, _)| *name == test.test_name);
                    WORLD.set(World { by_hand, ..World::default() });
                    let panicked = panic::catch_unwind(AssertUnwindSafe(test.test_fn)).err();
                    let errors = WORLD.take().errors;
                    if panicked.is_some() != (test.should_panic || refused.is_some()) {
                        let unexpected = refused.map_or("it should have panicked", |(_, why)| why);
                        let why = panicked.map_or_else(|| format!("passed: {unexpected}"), message);
                        failed.lock().unwrap().push(format!("{}: {why}; the signers said {errors:?}", test.test_name));
                    } else if !errors.is_empty() && refused.is_none() {
                        failed.lock().unwrap().push(format!("{}: the signers said {errors:?}", test.test_name));
                    }
                }
            });
        }
    });
    drop(panic::take_hook());
    let failed = failed.into_inner().unwrap();
    println!("{} of {} passed in {:?}", chosen.len() - failed.len(), chosen.len(), started.elapsed());
    assert!(failed.is_empty(), "{} failed:\n{}", failed.len(), failed.join("\n"));
}

fn message(panic: Box<dyn Any + Send>) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string())).unwrap_or_default()
}

struct Factory;

impl TestSignerFactory for Factory {
    fn make_signer(
        &self,
        seed: &[u8; 32],
        now: Duration,
        v2_remote_key_derivation: bool,
    ) -> Box<dyn DynKeysInterfaceTrait<EcdsaSigner = DynSigner>> {
        let (secs, nanos) = (now.as_secs(), now.subsec_nanos());
        let local = PhantomKeysManager::new(seed, secs, nanos, seed, v2_remote_key_derivation);
        let over = |transport: Arc<dyn Transport>| {
            let options = Options { deadline: Duration::from_secs(1), on_fatal: Arc::new(|fatal| panic!("{fatal}")) };
            RemoteKeys::over(transport, options, 1, Destinations::Signer).unwrap()
        };
        let unguarded = over(Arc::new(Unguarded::new(*seed)));
        let remote = match WORLD.with_borrow(|world| world.by_hand) {
            true => unguarded.clone(),
            false => over(Arc::new(Guarded::new(*seed))),
        };
        Box::new(Keys { remote, unguarded, taken: Arc::default(), local })
    }
}

fn core(seed: [u8; 32]) -> SignerCore {
    let custody = Arc::new(SeedOnly::new("file", &seed.into()).unwrap());
    let any = Blocks { min: 0, max: u16::MAX };
    let rules = RulesConfig {
        holder_contest_delay: any,
        counterparty_contest_delay: any,
        // The allowance takes the place of orders, and must fit into the bound.
        max_daily_loss_sat: Some(100 * 100_000_000),
        ..Default::default()
    };
    let guard = Arc::new(EmbeddedStore::in_memory().unwrap());
    let core = SignerCore::new(custody, Network::Testnet, guard, rules).unwrap();
    core.announce_term(&replica(), v1::AnnounceTermRequest { term: 1 }).unwrap();
    core
}

fn replica() -> Identity {
    Identity::new("test", Role::Replica, "ldk").unwrap()
}

thread_local! {
    /// That of the test which this thread runs.
    static WORLD: RefCell<World> = RefCell::default();
}

/// The signers of one test, connected like their nodes.
#[derive(Default)]
struct World {
    by_hand: bool,
    ends: Vec<End>,
    /// What the other end of a channel must hear as soon as it has one. Its funding key identifies it.
    waiting: Vec<(Vec<u8>, Call)>,
    /// Why requests failed.
    errors: Vec<String>,
}

/// One end of a channel.
#[derive(Clone)]
struct End {
    core: Arc<SignerCore>,
    channel: v1::ChannelRef,
    parameters: v1::ChannelParameters,
}

impl End {
    fn funding_key(&self) -> &[u8] {
        &self.parameters.holder_pubkeys.as_ref().unwrap().funding_pubkey
    }

    fn peers_funding_key(&self) -> &[u8] {
        &self.parameters.counterparty_pubkeys.as_ref().unwrap().funding_pubkey
    }

    /// Tells the signer what its LDK is about to verify.
    fn hear(&self, fact: Call) {
        let (caller, channel) = (replica(), self.channel.clone());
        let heard = match fact {
            Call::ValidateHolderCommitment(request) => {
                let request = v1::ValidateHolderCommitmentRequest { channel: Some(channel), ..request };
                self.core.validate_holder_commitment(&caller, request).map(|_| ())
            }
            Call::ValidateCounterpartyRevocation(request) => {
                let channel_keys_id = channel.channel_keys_id;
                let request = v1::ValidateCounterpartyRevocationRequest { channel_keys_id, ..request };
                self.core.validate_counterparty_revocation(&caller, request).map(|_| ())
            }
            Call::ReleaseCommitmentSecret(_) | Call::SignCounterpartyCommitment(_) => unreachable!("no facts"),
        };
        let _ = noted("a fact", heard);
    }
}

/// Keeps an error for the report.
fn noted<T>(call: &str, answer: Result<T, Error>) -> Result<T, Error> {
    if let Err(error) = &answer {
        WORLD.with_borrow_mut(|world| world.errors.push(format!("{call}: {error}")));
    }
    answer
}

/// The complete signer of a node, and the node's operator.
struct Guarded {
    core: Arc<SignerCore>,
    caller: Identity,
    operator: Identity,
    books: Mutex<Books>,
}

/// What the operator knows of the node's payments.
#[derive(Default)]
struct Books {
    /// The hashes of payments that came in. Passing them on must cost nothing.
    received: BTreeSet<Vec<u8>>,
    /// The HTLCs in the newest commitment of each channel's counterparty.
    pending: BTreeMap<Vec<u8>, Vec<v1::Htlc>>,
    allowed_msat: u64,
}

impl Guarded {
    fn new(seed: [u8; 32]) -> Self {
        let operator = Identity::new("test", Role::Operator, "alice").unwrap();
        let signer = Self { core: Arc::new(core(seed)), caller: replica(), operator, books: Mutex::default() };
        signer.allow(0);
        signer
    }

    fn allow(&self, msat: u64) {
        let allowed_msat = &mut self.books.lock().unwrap().allowed_msat;
        *allowed_msat += msat;
        let daily_allowance_sat = Some(SLACK_SAT + allowed_msat.div_ceil(1000));
        self.core.set_limits(&self.operator, v1::SetLimitsRequest { daily_allowance_sat }).unwrap();
    }

    fn register(&self, request: v1::RegisterFundingRequest) -> Result<v1::RegisterFundingResponse, Error> {
        let (channel, parameters) = (request.channel.clone().unwrap(), request.parameters.clone().unwrap());
        let answer = self.core.register_funding(&self.caller, request)?;
        let keys_id = parse::array("channel_keys_id", &channel.channel_keys_id)?;
        self.core.assume_confirmed(keys_id)?;
        self.core.assume_older_than_places(keys_id)?;
        // A test with several scenarios builds its nodes again, from the same seeds.
        let node_id = self.core.status().node_id;
        WORLD.with_borrow_mut(|world| {
            if world.ends.iter().any(|end| !Arc::ptr_eq(&end.core, &self.core) && end.core.status().node_id == node_id) {
                (world.ends, world.waiting) = Default::default();
            }
        });
        let end = End { core: self.core.clone(), channel, parameters };
        let (told, waiting): (Vec<_>, Vec<_>) = WORLD
            .with_borrow_mut(|world| mem::take(&mut world.waiting))
            .into_iter()
            .partition(|(funding_key, _)| funding_key == end.funding_key());
        WORLD.with_borrow_mut(|world| {
            world.waiting = waiting;
            world.ends.push(end.clone());
        });
        told.into_iter().for_each(|(_, fact)| end.hear(fact));
        Ok(answer)
    }

    fn sign(
        &self,
        request: v1::SignCounterpartyCommitmentRequest,
    ) -> Result<v1::SignCounterpartyCommitmentResponse, Error> {
        let end = self.end(&request.channel.as_ref().unwrap().channel_keys_id);
        let commitment = request.commitment.clone().unwrap();
        self.order(&end, &commitment);
        let outbound_htlc_preimages = request.inbound_htlc_preimages.clone();
        let answer = self.core.sign_counterparty_commitment(&self.caller, request)?;
        tell_peer(
            &end,
            Call::ValidateHolderCommitment(v1::ValidateHolderCommitmentRequest {
                term: 1,
                channel: None,
                commitment: Some(commitment),
                counterparty_signature: answer.signature.clone(),
                counterparty_htlc_signatures: answer.htlc_signatures.clone(),
                outbound_htlc_preimages,
            }),
        );
        Ok(answer)
    }

    fn reveal(
        &self,
        request: v1::ReleaseCommitmentSecretRequest,
    ) -> Result<v1::ReleaseCommitmentSecretResponse, Error> {
        let (end, number) = (self.end(&request.channel_keys_id), request.number);
        let answer = self.core.release_commitment_secret(&self.caller, request)?;
        let (channel_keys_id, secret) = (vec![], answer.secret.clone());
        let fact = v1::ValidateCounterpartyRevocationRequest { term: 1, channel_keys_id, number, secret };
        tell_peer(&end, Call::ValidateCounterpartyRevocation(fact));
        Ok(answer)
    }

    fn end(&self, keys_id: &[u8]) -> End {
        let is_ours = |end: &&End| Arc::ptr_eq(&end.core, &self.core) && end.channel.channel_keys_id == keys_id;
        WORLD.with_borrow(|world| world.ends.iter().find(is_ours).cloned()).expect("LDK registers a channel first")
    }

    /// Allows what the node pays by itself: new payments that did not come in, and the peer's part of a new channel.
    fn order(&self, end: &End, commitment: &v1::Commitment) {
        let pushes = commitment.number == 0 && end.parameters.is_outbound_from_holder;
        let mut msat = if pushes { commitment.to_broadcaster_sat * 1000 } else { 0 };
        {
            let Books { received, pending, .. } = &mut *self.books.lock().unwrap();
            let pending = pending.entry(end.channel.channel_keys_id.clone()).or_default();
            let mut before = mem::replace(pending, commitment.htlcs.clone());
            for htlc in &commitment.htlcs {
                if let Some(known) = before.iter().position(|other| other == htlc) {
                    before.swap_remove(known);
                } else if htlc.offered {
                    received.insert(htlc.payment_hash.clone());
                } else if !received.contains(&htlc.payment_hash) {
                    msat += htlc.amount_msat;
                }
            }
        }
        if msat > 0 {
            self.allow(msat);
        }
    }
}

/// Tells the signer at the other end of a channel.
fn tell_peer(end: &End, fact: Call) {
    let funding_key = end.peers_funding_key();
    let peer = WORLD.with_borrow(|world| world.ends.iter().find(|peer| peer.funding_key() == funding_key).cloned());
    match peer {
        Some(peer) => peer.hear(fact),
        None => WORLD.with_borrow_mut(|world| world.waiting.push((funding_key.to_vec(), fact))),
    }
}

macro_rules! answer_guarded {
    ($self:ident, register_funding, $request:ident) => {
        $self.register($request)
    };
    ($self:ident, sign_counterparty_commitment, $request:ident) => {
        $self.sign($request)
    };
    ($self:ident, release_commitment_secret, $request:ident) => {
        $self.reveal($request)
    };
    ($self:ident, $call:ident, $request:ident) => {
        $self.core.$call(&$self.caller, $request)
    };
}

macro_rules! guarded {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        impl Transport for Guarded {
            $(fn $call(&self, request: v1::$request) -> Result<v1::$response, Error> {
                noted(stringify!($call), answer_guarded!(self, $call, request))
            })*
        }
    };
}

for_each_call!(guarded);

/// The signer without its guard.
struct Unguarded {
    core: SignerCore,
    keys: NodeKeys,
    caller: Identity,
    fundings: Mutex<Vec<(v1::ChannelRef, v1::ChannelParameters)>>,
}

impl Unguarded {
    fn new(seed: [u8; 32]) -> Self {
        let keys = NodeKeys::new(Zeroizing::new(seed), Network::Testnet).unwrap();
        Self { core: core(seed), keys, caller: replica(), fundings: Mutex::default() }
    }

    fn channel(
        &self,
        wire: &Option<v1::ChannelRef>,
    ) -> Result<(ChannelKeys, ChannelTransactionParameters, ChannelRef), Error> {
        let wire = parse::required("channel", wire)?;
        let of = ChannelRef::from_wire("channel", wire)?;
        let fundings = self.fundings.lock().unwrap();
        let known = fundings.iter().find(|(channel, _)| channel == wire);
        let (_, parameters) = known.ok_or_else(|| Error::misuse("channel", "is not registered"))?;
        Ok((self.keys.channel(&of.keys_id), parameters_to_ldk("parameters", parameters, of.funding)?, of))
    }
}

/// The keys answer the calls that the guard would decide. The signer answers the others.
macro_rules! answer {
    ($self:ident, register_funding, $request:ident) => {{
        let registered = ($request.channel.clone().unwrap(), $request.parameters.clone().unwrap());
        $self.fundings.lock().unwrap().push(registered);
        Ok(v1::RegisterFundingResponse {})
    }};
    ($self:ident, sign_counterparty_commitment, $request:ident) => {{
        let (keys, parameters, _) = $self.channel(&$request.channel)?;
        let fields = CommitmentFields::from_wire("commitment", parse::required("commitment", &$request.commitment)?)?;
        let built = fields.build(&parameters.as_counterparty_broadcastable(), &Secp256k1::new())?;
        let signed = keys.sign_counterparty_commitment(&parameters, &built)?;
        Ok(v1::SignCounterpartyCommitmentResponse {
            signature: signed.commitment.serialize_compact().to_vec(),
            htlc_signatures: signed.htlcs.iter().map(|htlc| htlc.serialize_compact().to_vec()).collect(),
        })
    }};
    ($self:ident, release_commitment_secret, $request:ident) => {{
        let keys = $self.keys.channel(&parse::array("channel_keys_id", &$request.channel_keys_id)?);
        let number = CommitmentNumber::new("number", $request.number)?;
        Ok(v1::ReleaseCommitmentSecretResponse { secret: keys.per_commitment_secret(number).to_vec() })
    }};
    ($self:ident, sign_holder_commitment, $request:ident) => {{
        let (keys, parameters, _) = $self.channel(&$request.channel)?;
        let fields = CommitmentFields::from_wire("commitment", parse::required("commitment", &$request.commitment)?)?;
        let built = fields.build(&parameters.as_holder_broadcastable(), &Secp256k1::new())?;
        answered(keys.sign_holder_commitment(&parameters, &built)?)
    }};
    ($self:ident, sign_holder_htlc, $request:ident) => {{
        let (keys, parameters, _) = $self.channel(&$request.channel)?;
        let request = HolderHtlc {
            transaction: &transaction(&$request.transaction),
            input: $request.input_index as usize,
            number: CommitmentNumber::new("commitment_number", $request.commitment_number)?,
            commitment_txid: parse::txid("commitment_txid", &$request.commitment_txid)?,
            feerate_sat_per_kw: $request.feerate_sat_per_kw,
            htlc: htlc_to_ldk("htlc", parse::required("htlc", &$request.htlc)?)?,
        };
        answered(keys.sign_second_level(&keys.second_level(&parameters, &request)?)?)
    }};
    ($self:ident, sign_counterparty_htlc, $request:ident) => {{
        let (keys, parameters, _) = $self.channel(&$request.channel)?;
        let point = parse::public_key("per_commitment_point", &$request.per_commitment_point)?;
        let htlc = htlc_to_ldk("htlc", parse::required("htlc", &$request.htlc)?)?;
        let amount = parse::amount("amount_sat", $request.amount_sat)?;
        let (transaction, input) = (transaction(&$request.transaction), $request.input_index as usize);
        answered(keys.sign_counterparty_htlc(&parameters, &transaction, input, amount, &point, &htlc)?)
    }};
    ($self:ident, sign_justice, $request:ident) => {{
        let (keys, parameters, _) = $self.channel(&$request.channel)?;
        let secret = parse::secret_key("per_commitment_secret", &$request.per_commitment_secret)?;
        let htlc = $request.htlc.as_ref().map(|htlc| htlc_to_ldk("htlc", htlc)).transpose()?;
        let amount = parse::amount("amount_sat", $request.amount_sat)?;
        let (transaction, input) = (transaction(&$request.transaction), $request.input_index as usize);
        let secret = holdfast_signer::keys::Secret::new(secret);
        answered(keys.sign_justice(&parameters, &transaction, input, amount, &secret, htlc.as_ref())?)
    }};
    ($self:ident, sign_holder_anchor, $request:ident) => {{
        let (keys, parameters, _) = $self.channel(&$request.channel)?;
        let transaction = transaction(&$request.transaction);
        answered(keys.sign_anchor(&parameters, &transaction, $request.input_index as usize)?)
    }};
    ($self:ident, sign_closing, $request:ident) => {{
        let (keys, parameters, _) = $self.channel(&$request.channel)?;
        answered(keys.sign_closing(&parameters, &holdfast_proto::lightning::closing_to_ldk(&$request, &parameters)?)?)
    }};
    ($self:ident, sign_channel_announcement, $request:ident) => {{
        // The signer must know the channel, so register it now. Nothing else uses this signer's guard.
        let (_, _, of) = $self.channel(&$request.channel)?;
        let fundings = $self.fundings.lock().unwrap();
        let known = fundings.iter().find(|(channel, _)| *channel == of.to_wire());
        let parameters = known.map(|(_, parameters)| parameters.clone());
        let register = v1::RegisterFundingRequest { term: 1, channel: Some(of.to_wire()), parameters };
        $self.core.register_funding(&$self.caller, register)?;
        $self.core.sign_channel_announcement(&$self.caller, $request)
    }};
    ($self:ident, $call:ident, $request:ident) => {
        $self.core.$call(&$self.caller, $request)
    };
}

macro_rules! unguarded {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        impl Transport for Unguarded {
            $(fn $call(&self, request: v1::$request) -> Result<v1::$response, Error> {
                answer!(self, $call, request)
            })*
        }
    };
}

for_each_call!(unguarded);

fn answered(signature: Signature) -> Result<v1::SignatureResponse, Error> {
    Ok(v1::SignatureResponse { signature: signature.serialize_compact().to_vec() })
}

fn transaction(bytes: &[u8]) -> Transaction {
    deserialize(bytes).unwrap()
}

/// `RemoteKeys`, with LDK's own keys for the features that Holdfast does not have: phantom nodes (which bring their own
/// payment key), BOLT 12 invoices by the node's key, and the tests' repeatable randomness.
struct Keys {
    remote: RemoteKeys,
    /// The same keys without the rules.
    unguarded: RemoteKeys,
    taken: Taken,
    local: PhantomKeysManager,
}

/// The commitments that a test has taken from the node's monitors, to broadcast them later.
type Taken = Arc<Mutex<BTreeSet<Txid>>>;

impl DynKeysInterfaceTrait for Keys {}

impl EntropySource for Keys {
    fn get_secure_random_bytes(&self) -> [u8; 32] {
        self.local.get_secure_random_bytes()
    }
}

impl NodeSigner for Keys {
    fn get_expanded_key(&self) -> ExpandedKey {
        self.local.get_expanded_key()
    }
    fn get_peer_storage_key(&self) -> PeerStorageKey {
        self.remote.get_peer_storage_key()
    }
    fn get_receive_auth_key(&self) -> ReceiveAuthKey {
        self.remote.get_receive_auth_key()
    }
    fn get_node_id(&self, recipient: Recipient) -> Result<PublicKey, ()> {
        self.remote.get_node_id(recipient).or_else(|()| self.local.get_node_id(recipient))
    }
    fn ecdh(&self, recipient: Recipient, other_key: &PublicKey, tweak: Option<&Scalar>) -> Result<SharedSecret, ()> {
        self.remote.ecdh(recipient, other_key, tweak).or_else(|()| self.local.ecdh(recipient, other_key, tweak))
    }
    fn sign_invoice(&self, invoice: &RawBolt11Invoice, recipient: Recipient) -> Result<RecoverableSignature, ()> {
        match recipient {
            Recipient::Node => self.remote.sign_invoice(invoice, recipient),
            Recipient::PhantomNode => self.local.sign_invoice(invoice, recipient),
        }
    }
    fn sign_bolt12_invoice(&self, invoice: &UnsignedBolt12Invoice) -> Result<schnorr::Signature, ()> {
        self.local.sign_bolt12_invoice(invoice)
    }
    fn sign_gossip_message(&self, message: UnsignedGossipMessage) -> Result<Signature, ()> {
        self.remote.sign_gossip_message(message)
    }
    fn sign_message(&self, message: &[u8]) -> Result<String, ()> {
        self.remote.sign_message(message)
    }
}

impl SignerProvider for Keys {
    type EcdsaSigner = DynSigner;

    fn generate_channel_keys_id(&self, inbound: bool, user_channel_id: u128) -> [u8; 32] {
        self.local.generate_channel_keys_id(inbound, user_channel_id)
    }
    fn derive_channel_signer(&self, channel_keys_id: [u8; 32]) -> DynSigner {
        DynSigner::new(Remote {
            signer: self.remote.derive_channel_signer(channel_keys_id),
            unguarded: self.unguarded.derive_channel_signer(channel_keys_id),
            taken: self.taken.clone(),
        })
    }
    fn get_destination_script(&self, channel_keys_id: [u8; 32]) -> Result<ScriptBuf, ()> {
        self.remote.get_destination_script(channel_keys_id)
    }
    fn get_shutdown_scriptpubkey(&self) -> Result<ShutdownScript, ()> {
        self.remote.get_shutdown_scriptpubkey()
    }
}

impl OutputSpender for Keys {
    fn spend_spendable_outputs(
        &self,
        descriptors: &[&SpendableOutputDescriptor],
        outputs: Vec<TxOut>,
        _change: ScriptBuf,
        feerate: u32,
        locktime: Option<LockTime>,
        secp: &Secp256k1<All>,
    ) -> Result<Transaction, ()> {
        // The tests sweep to a script that nobody owns. A node sweeps to its own wallet.
        let home = self.remote.get_destination_script([0; 32])?;
        self.remote.spend_spendable_outputs(descriptors, outputs, home, feerate, locktime, secp)
    }
}

/// A type of this crate, because LDK's test traits cannot be implemented here for one of another crate.
#[derive(Clone)]
struct Remote {
    signer: RemoteChannelSigner,
    unguarded: RemoteChannelSigner,
    taken: Taken,
}

impl DynSignerTrait for Remote {}

impl InnerSign for Remote {
    fn box_clone(&self) -> Box<dyn InnerSign> {
        Box::new(self.clone())
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

impl ChannelSigner for Remote {
    fn get_per_commitment_point(&self, idx: u64, secp: &Secp256k1<All>) -> Result<PublicKey, ()> {
        self.signer.get_per_commitment_point(idx, secp)
    }
    fn release_commitment_secret(&self, idx: u64) -> Result<[u8; 32], ()> {
        self.signer.release_commitment_secret(idx)
    }
    fn validate_holder_commitment(
        &self,
        holder_tx: &HolderCommitmentTransaction,
        preimages: Vec<PaymentPreimage>,
    ) -> Result<(), ()> {
        self.signer.validate_holder_commitment(holder_tx, preimages)
    }
    fn validate_counterparty_revocation(&self, idx: u64, secret: &SecretKey) -> Result<(), ()> {
        self.signer.validate_counterparty_revocation(idx, secret)
    }
    fn pubkeys(&self, secp: &Secp256k1<All>) -> ChannelPublicKeys {
        self.signer.pubkeys(secp)
    }
    fn new_funding_pubkey(&self, splice_parent_funding_txid: Txid, secp: &Secp256k1<All>) -> PublicKey {
        self.signer.new_funding_pubkey(splice_parent_funding_txid, secp)
    }
    fn channel_keys_id(&self) -> [u8; 32] {
        self.signer.channel_keys_id()
    }
}

type Parameters = ChannelTransactionParameters;

impl EcdsaChannelSigner for Remote {
    fn sign_counterparty_commitment(
        &self,
        parameters: &Parameters,
        commitment: &CommitmentTransaction,
        inbound: Vec<PaymentPreimage>,
        outbound: Vec<PaymentPreimage>,
        secp: &Secp256k1<All>,
    ) -> Result<(Signature, Vec<Signature>), ()> {
        self.signer.sign_counterparty_commitment(parameters, commitment, inbound, outbound, secp)
    }
    fn sign_holder_commitment(
        &self,
        parameters: &Parameters,
        commitment: &HolderCommitmentTransaction,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.signer.sign_holder_commitment(parameters, commitment, secp)
    }
    fn unsafe_sign_holder_commitment(
        &self,
        parameters: &Parameters,
        commitment: &HolderCommitmentTransaction,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.taken.lock().unwrap().insert(commitment.trust().txid());
        self.unguarded.sign_holder_commitment(parameters, commitment, secp)
    }
    fn sign_justice_revoked_output(
        &self,
        parameters: &Parameters,
        tx: &Transaction,
        input: usize,
        amount: u64,
        secret: &SecretKey,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.signer.sign_justice_revoked_output(parameters, tx, input, amount, secret, secp)
    }
    fn sign_justice_revoked_htlc(
        &self,
        parameters: &Parameters,
        tx: &Transaction,
        input: usize,
        amount: u64,
        secret: &SecretKey,
        htlc: &HTLCOutputInCommitment,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.signer.sign_justice_revoked_htlc(parameters, tx, input, amount, secret, htlc, secp)
    }
    fn sign_holder_htlc_transaction(
        &self,
        tx: &Transaction,
        input: usize,
        descriptor: &HTLCDescriptor,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        let is_taken = self.taken.lock().unwrap().contains(&descriptor.commitment_txid);
        let signer = if is_taken { &self.unguarded } else { &self.signer };
        signer.sign_holder_htlc_transaction(tx, input, descriptor, secp)
    }
    fn sign_counterparty_htlc_transaction(
        &self,
        parameters: &Parameters,
        tx: &Transaction,
        input: usize,
        amount: u64,
        point: &PublicKey,
        htlc: &HTLCOutputInCommitment,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.signer.sign_counterparty_htlc_transaction(parameters, tx, input, amount, point, htlc, secp)
    }
    fn sign_closing_transaction(
        &self,
        parameters: &Parameters,
        closing: &ClosingTransaction,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.signer.sign_closing_transaction(parameters, closing, secp)
    }
    fn sign_holder_keyed_anchor_input(
        &self,
        parameters: &Parameters,
        tx: &Transaction,
        input: usize,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.signer.sign_holder_keyed_anchor_input(parameters, tx, input, secp)
    }
    fn sign_channel_announcement_with_funding_key(
        &self,
        parameters: &Parameters,
        message: &UnsignedChannelAnnouncement,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.signer.sign_channel_announcement_with_funding_key(parameters, message, secp)
    }
    fn sign_splice_shared_input(
        &self,
        parameters: &Parameters,
        tx: &Transaction,
        input: usize,
        secp: &Secp256k1<All>,
    ) -> Signature {
        self.signer.sign_splice_shared_input(parameters, tx, input, secp)
    }
}
