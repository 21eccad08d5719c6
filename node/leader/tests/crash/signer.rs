//! The real signer's core, including rules and guard, called in this process. It must never refuse what a correct node
//! asks for, whatever the order of crashes. The daily allowance is 0, so that it hides no cost.

use std::{
    any::Any,
    collections::BTreeMap,
    fs,
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bitcoin::{Block, Network, hashes::Hash};
use futures::executor::block_on;
use holdfast_leader::run::signer_first::catch_up;
use holdfast_proto::{
    identity::{Identity, Role},
    orders, pki,
    signer::v1::order::What,
    tls::Credentials,
};
use holdfast_signer::{custody::SeedOnly, guard::EmbeddedStore, rules::RulesConfig, service::SignerCore};
use holdfast_signer_client::{
    Error, Options, RemoteKeys, Transport, for_each_call,
    v1::{self, step::Call},
};
use holdfast_wallet::Destinations;
use lightning::{
    sign::{NodeSigner, Recipient},
    types::payment::{PaymentHash, PaymentSecret},
};
use lightning_invoice::{Currency, InvoiceBuilder};

use crate::{
    chain::{Chain, Source},
    check::Violation,
    outcomes::Outcomes,
    rng::aside,
};

/// A signer, and a record of its answers.
pub struct Signer {
    pub seed: [u8; 32],
    /// They take effect at the next restart.
    pub rules: RulesConfig,
    pub cap_sat: Option<u64>,
    guard: Arc<EmbeddedStore>,
    core: Mutex<Arc<SignerCore>>,
    heard: Arc<Heard>,
    clocks: Arc<Clocks>,
}

/// How many seconds these are ahead of the machine.
#[derive(Default)]
struct Clocks {
    signer: AtomicI64,
    operator: AtomicI64,
}

/// The signer's answers, across all its restarts.
#[derive(Default)]
pub struct Heard {
    /// How often each call was made.
    pub calls: Mutex<BTreeMap<&'static str, u64>>,
    /// Every refusal. Each is a bug, in a rule or in the node.
    pub refusals: Mutex<Vec<Violation>>,
    /// The parameters of each channel, by its id.
    parameters: Mutex<BTreeMap<Vec<u8>, v1::ChannelParameters>>,
    /// How many HTLCs without an output the requests have listed.
    pub trimmed: Mutex<usize>,
    /// Commitments whose requests did not list all HTLCs.
    pub incomplete: Mutex<Vec<v1::Commitment>>,
    outcomes: Mutex<BTreeMap<Vec<u8>, Outcomes>>,
}

impl Heard {
    fn check_outcomes(&self, channel: &Option<v1::ChannelRef>, commitment: &Option<v1::Commitment>, is_ours: bool) {
        let (keys_id, new) = (&channel.as_ref().unwrap().channel_keys_id, commitment.as_ref().unwrap());
        let we_fund = self.parameters.lock().unwrap()[keys_id].is_outbound_from_holder;
        let mut outcomes = self.outcomes.lock().unwrap();
        let of = outcomes.entry(keys_id.clone()).or_default();
        let is_right = if is_ours { of.ours(new) } else { of.theirs(new, we_fund) };
        if !is_right {
            let error = Error::misuse("outcomes", format!("are wrong (our commitment: {is_ours}): {new:?}"));
            self.refusals.lock().unwrap().push(Violation::Refused("advance", error));
        }
    }

    fn asked(&self, request: &dyn Any) {
        if let Some(v1::SignCounterpartyCommitmentRequest { channel, commitment, .. }) = request.downcast_ref() {
            self.check_outcomes(channel, commitment, false);
        }
        if let Some(v1::RegisterFundingRequest { channel: Some(channel), parameters: Some(parameters), .. }) =
            request.downcast_ref()
        {
            self.parameters.lock().unwrap().insert(channel.channel_keys_id.clone(), parameters.clone());
        }
        let steps = request.downcast_ref::<v1::AdvanceRequest>().map_or(&[][..], |request| &request.steps);
        for step in steps {
            let (channel, commitment) = match &step.call {
                Some(Call::ValidateHolderCommitment(request)) => (&request.channel, &request.commitment),
                Some(Call::SignCounterpartyCommitment(request)) => (&request.channel, &request.commitment),
                _ => continue,
            };
            self.check_outcomes(channel, commitment, matches!(step.call, Some(Call::ValidateHolderCommitment(_))));
            let (keys_id, commitment) = (&channel.as_ref().unwrap().channel_keys_id, commitment.as_ref().unwrap());
            *self.trimmed.lock().unwrap() += commitment.trimmed.len();
            // Each balance is rounded down to a satoshi.
            if unexplained_msat(&self.parameters.lock().unwrap()[keys_id], commitment) >= 2000 {
                self.incomplete.lock().unwrap().push(commitment.clone());
            }
        }
    }

    fn answered<T: Any>(&self, call: &'static str, answer: &Result<T, Error>) {
        *self.calls.lock().unwrap().entry(call).or_default() += 1;
        let mut refusals = self.refusals.lock().unwrap();
        match answer {
            Err(error) => refusals.push(Violation::Refused(call, error.clone())),
            // Its steps are refused one by one.
            Ok(answer) => {
                let steps = (answer as &dyn Any).downcast_ref::<v1::AdvanceResponse>();
                for step in steps.iter().flat_map(|answer| &answer.answers) {
                    if let Some(v1::step_answer::Answer::Error(error)) = &step.answer {
                        refusals.push(Violation::Refused(call, error.clone().into()));
                    }
                }
            }
        }
    }
}

/// The part of a channel's value that is neither in the commitment nor its fee (BOLT 3).
fn unexplained_msat(parameters: &v1::ChannelParameters, commitment: &v1::Commitment) -> u64 {
    let anchors = parameters.channel_type() == v1::ChannelType::AnchorsZeroFeeHtlc;
    let (weight, anchors_sat) = if anchors { (1124, 660) } else { (724, 0) };
    let weight = weight + 172 * commitment.htlcs.len() as u64;
    let fee_sat = u64::from(commitment.feerate_sat_per_kw) * weight / 1000;
    let balances_sat = commitment.to_broadcaster_sat + commitment.to_countersignatory_sat;
    let htlcs = commitment.htlcs.iter().chain(&commitment.trimmed);
    let listed_msat = htlcs.map(|htlc| htlc.amount_msat).sum::<u64>();
    (parameters.channel_value_sat * 1000).saturating_sub((balances_sat + fee_sat + anchors_sat) * 1000 + listed_msat)
}

impl Signer {
    pub fn new(seed: [u8; 32], rules: RulesConfig) -> Self {
        let signer = Self::with_allowance(seed, rules);
        let operator = Identity::new("test", Role::Operator, "one").unwrap();
        signer
            .core
            .lock()
            .unwrap()
            .set_limits(&operator, v1::SetLimitsRequest { daily_allowance_sat: Some(0) })
            .unwrap();
        signer
    }

    /// Keeps the daily allowance of the rules.
    pub fn with_allowance(seed: [u8; 32], rules: RulesConfig) -> Self {
        let guard = Arc::new(EmbeddedStore::in_memory().unwrap());
        let clocks = Arc::<Clocks>::default();
        let core = start(seed, guard.clone(), rules.clone(), None, clocks.clone());
        Self { seed, rules, cap_sat: None, guard, core: Mutex::new(core), heard: Arc::default(), clocks }
    }

    pub fn shift_clocks(&self, signer_s: i64, operator_s: i64) {
        self.clocks.signer.store(signer_s, Ordering::Relaxed);
        self.clocks.operator.store(operator_s, Ordering::Relaxed);
    }

    pub fn mark(&self) -> Vec<u8> {
        self.core.lock().unwrap().mark().unwrap().unwrap()
    }

    pub fn used_cap_sat(&self) -> u64 {
        let operator = Identity::new("test", Role::Operator, "one").unwrap();
        let status = self.core.lock().unwrap().get_status(&operator, Default::default()).unwrap();
        status.limits.iter().find(|limit| limit.name == "orders-by:one").unwrap().used_sat
    }

    pub fn set_paused(&self, paused: bool) {
        let operator = Identity::new("test", Role::Operator, "one").unwrap();
        self.core.lock().unwrap().set_pause(&operator, v1::SetPauseRequest { paused }).unwrap();
    }

    pub fn heard(&self) -> Arc<Heard> {
        self.heard.clone()
    }

    /// The keys for one life of our node, with a term one higher than the last. Before every second life, the signer
    /// itself restarts with nothing but its records.
    pub fn keys(&self, life: u64) -> Keys {
        let mut core = self.core.lock().unwrap();
        if life % 2 == 1 {
            *core = start(self.seed, self.guard.clone(), self.rules.clone(), self.cap_sat, self.clocks.clone());
        }
        let caller = Identity::new("test", Role::Replica, "ours").unwrap();
        let term = life + 1;
        core.announce_term(&caller, v1::AnnounceTermRequest { term }).unwrap();
        let transport = Arc::new(InProcess { core: core.clone(), caller, heard: self.heard.clone() });
        let options = Options { deadline: Duration::from_secs(1), on_fatal: Arc::new(|fatal| panic!("{fatal}")) };
        let destinations = Arc::<Destinations>::default();
        let remote = Arc::new(RemoteKeys::over(transport, options, term, destinations.clone()).unwrap());
        Keys { remote, destinations, term, clocks: self.clocks.clone() }
    }
}

fn start(
    seed: [u8; 32],
    guard: Arc<EmbeddedStore>,
    rules: RulesConfig,
    cap_sat: Option<u64>,
    clocks: Arc<Clocks>,
) -> Arc<SignerCore> {
    let custody = Arc::new(SeedOnly::new("test", &seed.into()).unwrap());
    // Any thread may ask, and some have a shifted clock.
    let (began, at) = (Instant::now(), aside(SystemTime::now).duration_since(UNIX_EPOCH).unwrap());
    let clock = move || (at + began.elapsed()).as_millis() as i64 + 1000 * clocks.signer.load(Ordering::Relaxed);
    let start = || {
        holdfast_seeded::clock::shift(clock() / 1000 - at.as_secs() as i64);
        SignerCore::new(custody, Network::Regtest, guard, rules).unwrap()
    };
    let core = aside(start).with_clock(move || clock() as u64);
    let caps = BTreeMap::from_iter(cap_sat.map(|sat| ("one".to_owned(), sat)));
    Arc::new(core.with_daily_orders(caps).with_credentials(CERTIFICATES[0].clone()))
}

/// Those of the signer and of an operator.
static CERTIFICATES: LazyLock<[Credentials; 2]> = LazyLock::new(|| {
    aside(|| {
        // Old enough for a clock that is behind.
        holdfast_seeded::clock::shift(-3600);
        let folder = tempfile::tempdir().unwrap();
        let authority = folder.path().join("ca");
        pki::init(&authority, "test").unwrap();
        [Role::Signer, Role::Operator].map(|role| {
            let issued = pki::issue(&authority, role, "one", folder.path(), pki::LEAF_LIFETIME).unwrap();
            let files = [issued.certificate, issued.key, issued.ca];
            let [certificate, key, ca] = files.map(|file| fs::read(file).unwrap());
            Credentials::from_pem(&certificate, &key, &ca).unwrap()
        })
    })
});

struct InProcess {
    core: Arc<SignerCore>,
    caller: Identity,
    heard: Arc<Heard>,
}

impl InProcess {
    /// Nodes still have channels without anchors that version 0.8 has accepted. A run needs to open such channels, so the
    /// leader hears of no limit on them, and the signer takes each for an old one.
    fn keep_older_channels(&self, registered: Option<[u8; 32]>, answer: &mut dyn Any) {
        if let Some(keys_id) = registered {
            self.core.assume_older_than_places(keys_id).unwrap();
        }
        if let Some(v1::GetNodeInfoResponse { loss: Some(loss), .. }) = answer.downcast_mut() {
            loss.channel_room_sat = None;
        }
    }
}

/// Returns the keys id, if the request registers a channel without anchors.
fn registered_without_anchors(request: &dyn Any) -> Option<[u8; 32]> {
    let v1::RegisterFundingRequest { channel, parameters, .. } = request.downcast_ref()?;
    if parameters.as_ref()?.channel_type() == v1::ChannelType::AnchorsZeroFeeHtlc {
        return None;
    }
    channel.as_ref()?.channel_keys_id[..].try_into().ok()
}

macro_rules! in_process {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        impl Transport for InProcess {
            $(fn $call(&self, request: v1::$request) -> Result<v1::$response, Error> {
                self.heard.asked(&request);
                let without_anchors = registered_without_anchors(&request);
                let mut answer = self.core.$call(&self.caller, request);
                if let Ok(answer) = &mut answer {
                    self.keep_older_channels(without_anchors, answer);
                }
                self.heard.answered(stringify!($call), &answer);
                answer
            })*
        }
    };
}

for_each_call!(in_process);

/// The signer's client in one life of our node.
pub struct Keys {
    pub remote: Arc<RemoteKeys>,
    pub destinations: Arc<Destinations>,
    pub term: u64,
    clocks: Arc<Clocks>,
}

impl Keys {
    /// Shows the signer what is new on the chain.
    pub fn see(&self, chain: &Arc<Mutex<Chain>>) {
        let tip = chain.lock().unwrap().tip().block_hash;
        let show = |height, blocks: &[Block]| self.remote.connect_blocks(height, blocks);
        block_on(catch_up(&Source(chain.clone()), tip, show)).unwrap();
    }

    /// Signs and shows an operator's order.
    pub fn order(&self, what: What) {
        let node_id = self.remote.node_id().serialize();
        let ahead_s = self.clocks.operator.load(Ordering::Relaxed);
        let order = aside(|| {
            holdfast_seeded::clock::shift(ahead_s);
            orders::sign(&CERTIFICATES[1], &node_id, Duration::from_secs(4 * 3600), what).unwrap()
        });
        self.remote.approve(Some(order), None, vec![]).unwrap();
    }

    /// Has an invoice for this hash signed.
    pub fn invoice(&self, hash: PaymentHash) {
        let invoice = InvoiceBuilder::new(Currency::Regtest)
            .description(String::new())
            .payment_hash(Hash::from_byte_array(hash.0))
            .payment_secret(PaymentSecret([2; 32]))
            .duration_since_epoch(Duration::from_secs(1_700_000_000))
            .min_final_cltv_expiry_delta(144);
        self.remote.sign_invoice(&invoice.build_raw().unwrap(), Recipient::Node).unwrap();
    }
}
