//! Three nodes, two links and one chain. A seed decides what happens to them.

mod absences;
mod bad_peers;
mod batches;
mod blocks;
mod books;
mod breaches;
mod checkpoints;
mod clocks;
mod closes;
mod collection;
mod commits;
mod costs;
mod crossing;
mod events;
mod failed_forwards;
mod fee_exposure;
mod fee_rates;
mod fees;
mod final_expiry;
mod imitations;
mod links;
mod losses;
mod lost_invoices;
mod lost_payments;
mod message_ways;
mod operators;
mod payment_paths;
mod peer_errors;
mod poisoned;
mod private_channels;
mod receipts;
mod refusals;
mod rehearsals;
mod reorganised;
mod repeats;
mod replays;
mod retries;
mod settled;
mod short_ids;
mod splits;
mod stakes;
mod sweeps;
mod trips;
mod unfunded;
mod withdrawal_states;
mod withdrawals;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use bitcoin::{Network, OutPoint, secp256k1::PublicKey};
use holdfast_chain::FeeEstimates;
use holdfast_commit::persister::Schedule;
use holdfast_signer::rules::RulesConfig;
use lightning::{
    chain::BestBlock,
    ln::{channel_state::ChannelDetails, channelmanager::InterceptId, msgs::MessageSendEvent, types::ChannelId},
    sign::KeysManager,
    types::payment::{PaymentHash, PaymentPreimage},
    util::config::{ChannelHandshakeConfig, UserConfig},
};

use self::fees::Market;
pub use self::trips::Trips;
use crate::{
    bitcoind::Bitcoinds,
    chain::{Chain, Direct},
    check::Violation,
    commits::Step,
    figures::{Figures, Plan},
    log::Log,
    net::Message,
    node::{Node, Parts},
    ours::{Ours, Surroundings},
    rng::Rng,
    signer::Signer,
    standby::Standby,
    store::Memory,
};

/// The places of the three nodes: peers at the ends, ours between them.
pub const ENDS: [usize; 2] = [0, 2];
pub const OURS: usize = 1;
const NAMES: [&str; 3] = ["A", "ours", "C"];

pub struct World {
    pub plan: Plan,
    pub rng: Rng,
    pub chain: Arc<Mutex<Chain>>,
    pub store: Memory,
    standby: Standby,
    pub ours: Ours,
    around: Surroundings,
    market: Arc<Market>,
    pub signer: Signer,
    pub peers: [Node; 2],
    /// The peers' settings for new channels.
    handshake: ChannelHandshakeConfig,
    /// Whether our node's outbox may have a transaction.
    may_broadcast: bool,
    /// If it is set, the harness decides about the payments that arrive, and claims those whose preimage it has.
    claims_itself: bool,
    /// Whether the crashes are over, so that no standby is needed.
    pub is_ending: bool,
    tips: [BestBlock; 3],
    links: [Link; 2],
    /// Everything that each peer has wanted to send.
    pub said: [Vec<MessageSendEvent>; 2],
    pub payments: Vec<Payment>,
    /// The hash and the amount of each claim by a peer.
    peers_received_msat: Vec<([u8; 32], u64)>,
    /// A peer fails the next payment that it gets, as if it were busy.
    stumbles: bool,
    /// While it is set, the peers neither claim nor fail the payments that they get.
    peers_hold: bool,
    /// The next HTLC reaches its peer with a damaged onion.
    garbles: bool,
    /// The HTLCs that a peer holds instead of forwarding them, with their amounts.
    intercepted: Vec<(InterceptId, u64)>,
    /// LDK's ids of our failed probes and further parts.
    failed_ids: BTreeSet<[u8; 32]>,
    pub channels: BTreeMap<[u8; 32], Channel>,
    /// The capacity and the push of each channel that was asked for, in msat, by its temporary id.
    asked: BTreeMap<[u8; 32], [u64; 2]>,
    /// Channels that no route uses.
    avoided: BTreeSet<[u8; 32]>,
    /// Facts about our node that are not durable yet: those since the last commit was taken, and those in the commit in
    /// progress.
    fresh: Vec<Fact>,
    taken: Vec<Fact>,
    /// How often each payment was counted as received, and how many forwards were counted.
    pub news: BTreeMap<[u8; 32], u64>,
    pub counted: u64,
    pub figures: Figures,
    pub violations: Vec<Violation>,
    pub log: Log,
}

/// The link between a peer and our node.
struct Link {
    connected: bool,
    /// While it is set, the peer does not connect.
    is_away: bool,
    to_ours: VecDeque<Message>,
    to_end: VecDeque<Message>,
}

#[derive(Clone, Debug)]
pub struct Payment {
    pub hash: PaymentHash,
    preimage: PaymentPreimage,
    pub sender: usize,
    pub receiver: usize,
    pub amount_msat: u64,
    claim: bool,
    pub accepted: bool,
    pub lost: bool,
    pub sent: Option<u64>,
    pub failed: bool,
    pub claimed: bool,
    /// How many HTLCs carry the payment.
    pub parts: u64,
}

/// A channel whose funding transaction was created.
#[derive(Clone, Debug)]
pub struct Channel {
    pub end: usize,
    pub funder: usize,
    pub funding: OutPoint,
    pub capacity_msat: u64,
    pub push_msat: u64,
    pub ordered: Option<CloseOrder>,
    /// The balance of each node when it reported the close.
    pub closed: BTreeMap<usize, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CloseOrder {
    Cooperative,
    Forced,
}

/// Something that holds only once it is committed.
#[derive(Clone, Debug)]
enum Fact {
    Order(ChannelId, CloseOrder),
    Pay(usize),
    Closed(ChannelId, u64),
    Ended(PaymentHash, Outcome),
    /// A payment was received, as the metrics count it.
    News(PaymentHash),
    /// A forward with its fee was counted.
    Counted,
}

/// How a payment ended for its sender or its receiver.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    /// The payment's fee.
    Sent(Option<u64>),
    Failed,
    Claimed,
}

pub fn signer(plan: Plan, rules: RulesConfig) -> Signer {
    let mut seed = [0x55; 32];
    seed[..8].copy_from_slice(&plan.seed.to_le_bytes());
    Signer::new(seed, rules)
}

pub fn log() -> Log {
    crate::log::prepare();
    let keep = std::env::var("HOLDFAST_CRASH_LOG").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    Log { name: NAMES[OURS], lines: Arc::default(), keep }
}

impl World {
    pub fn new(plan: Plan) -> Self {
        Self::with(plan, signer(plan, rules()), log())
    }

    pub fn with(plan: Plan, signer: Signer, log: Log) -> Self {
        let mut rng = Rng::new(plan.seed);
        let chain = Arc::new(Mutex::new(Chain::new()));
        for _ in 0..10 {
            chain.lock().unwrap().mine();
        }
        let mut config = UserConfig::default();
        config.channel_handshake_config.minimum_depth = 1 + rng.below(3) as u32;
        config.channel_handshake_config.negotiate_anchors_zero_fee_htlc_tx = rng.one_in(2);
        config.channel_handshake_config.announce_for_forwarding = rng.one_in(2);
        config.channel_handshake_config.max_inbound_htlc_value_in_flight_percent_of_channel = 100;
        // Our node chooses its destination at the close. Other nodes may fix it when they open the channel.
        config.channel_handshake_config.commit_upfront_shutdown_pubkey = plan.seed.is_multiple_of(2);
        config.channel_handshake_limits.force_announced_channel_preference = false;
        config.manually_accept_inbound_channels = true;
        config.accept_forwards_to_priv_channels = true;
        let tip = chain.lock().unwrap().tip();
        let market = Arc::<Market>::default();
        let peers = ENDS.map(|place| {
            let log = Arc::new(Log { name: NAMES[place], ..log.clone() });
            let parts = Parts { fees: market.clone(), log, config: config.clone() };
            Node::new(
                parts,
                KeysManager::new(&rng.bytes(), 1, place as u32, true),
                Arc::new(Direct(chain.clone())),
                tip,
            )
        });
        let around = Surroundings {
            progress: Arc::default(),
            bitcoind: Bitcoinds::start(&chain),
            fees: Arc::new(FeeEstimates::new(Network::Regtest)),
            zero_conf_peers: BTreeSet::new(),
            burn_exempt_peers: BTreeSet::new(),
            monitor_writes: match plan.large_monitors {
                true => Schedule { updates: 10, blocks: 5, large_bytes: 0, ..Schedule::default() },
                false => Schedule::default(),
            },
        };
        let store = Memory::default();
        let ours = Ours::start(&around, signer.keys(0), &store, Standby::default(), plan.order);
        let link = || Link { connected: false, is_away: false, to_ours: VecDeque::new(), to_end: VecDeque::new() };
        let mut world = Self {
            plan,
            said: Default::default(),
            rng,
            chain,
            store,
            standby: Standby::default(),
            ours,
            peers,
            around,
            market,
            signer,
            handshake: config.channel_handshake_config,
            may_broadcast: true,
            claims_itself: false,
            is_ending: false,
            tips: [tip; 3],
            links: [link(), link()],
            payments: vec![],
            peers_received_msat: vec![],
            stumbles: false,
            peers_hold: false,
            garbles: false,
            intercepted: vec![],
            failed_ids: BTreeSet::new(),
            channels: BTreeMap::new(),
            asked: BTreeMap::new(),
            avoided: BTreeSet::new(),
            fresh: vec![],
            taken: vec![],
            news: BTreeMap::new(),
            counted: 0,
            figures: Figures { runs: 1, ..Figures::default() },
            violations: vec![],
            log,
        };
        world.deposit();
        // Each link has two channels, so that payments can be split and one channel can be closed.
        for (link, by_ours) in [(0, false), (0, true), (1, true), (1, false)] {
            world.open(link, by_ours);
            world.quiesce();
        }
        for _ in 0..6 {
            world.mine();
            world.quiesce();
        }
        world
    }

    /// Takes one random step.
    pub fn step(&mut self) {
        if self.rng.one_in(self.plan.crash_every) {
            return self.crash();
        }
        if self.rng.below(1000) < self.plan.opens_and_closes {
            return self.close();
        }
        if self.rng.below(1000) < self.plan.opens_and_closes && self.channels.len() < 12 {
            let (link, by_ours) = (self.rng.below(2) as usize, self.rng.one_in(2));
            return self.open(link, by_ours);
        }
        match self.rng.below(1000) {
            0..10 if self.plan.fees_move => self.move_fees(),
            0..440 => self.deliver_one(),
            440..460 => drop(self.broadcast()),
            460..480 => self.wait(),
            480..600 => self.fetch_our_messages(),
            600..660 => self.our_events(),
            660..740 => drop(self.commit_step()),
            740..820 => drop(self.ours.commits.acknowledge_step()),
            820..900 => self.pay(),
            900..904 => self.mine(),
            904..908 => {
                let link = self.rng.below(2) as usize;
                self.disconnect(link);
            }
            908..995 => {
                let link = self.rng.below(2) as usize;
                self.connect(link);
            }
            995..996 => self.reorganise(),
            996..999 => self.sync_ours(),
            _ => self.repeat_claims(),
        }
    }

    /// Runs without crashes until everything is at rest, and stays so when time passes.
    pub fn quiesce(&mut self) {
        self.run_to_rest();
        self.wait();
        self.run_to_rest();
    }

    fn run_to_rest(&mut self) {
        for _ in 0..5_000 {
            for link in 0..2 {
                self.connect(link);
            }
            self.sync_ours();
            let mut busy = false;
            while !self.links.iter().all(|link| link.to_end.is_empty() && link.to_ours.is_empty()) {
                self.deliver_one();
                busy = true;
            }
            self.fetch_our_messages();
            self.our_events();
            busy |= self.commit_step() != Step::Nothing;
            busy |= self.ours.commits.acknowledge_step() != Step::Nothing;
            busy |= self.broadcast();
            if !busy && self.ours.commits.idle() {
                self.fetch_our_messages();
                self.our_events();
                let quiet = self.links.iter().all(|link| link.to_end.is_empty() && link.to_ours.is_empty());
                if quiet && self.commit_step() == Step::Nothing && self.ours.commits.idle() {
                    return;
                }
            }
        }
        self.wrong("the nodes never come to rest".into());
    }

    /// Lets the gate's and the forwards' waits run out, unless a peer's messages are under way: it sends them at once.
    fn wait(&mut self) {
        if self.links.iter().all(|link| link.to_ours.is_empty()) {
            self.idle_outbox();
            self.ours.life().pass(Duration::from_secs(3));
        }
    }

    fn id(&self, place: usize) -> PublicKey {
        if place == OURS { self.ours.id } else { self.peers[place / 2].id }
    }

    pub fn channels_of(&self, place: usize) -> Vec<ChannelDetails> {
        if place == OURS { self.ours.channels() } else { self.peers[place / 2].channels() }
    }
}

/// The default rules, with places for all the channels that a run may open.
pub fn rules() -> RulesConfig {
    RulesConfig { channel_places: Some(1000), ..RulesConfig::default() }
}
