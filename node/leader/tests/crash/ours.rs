//! Our node, as the product starts it. The harness calls the passes of its loops, and carries its messages.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use bitcoin::{Network, Transaction, TxIn, absolute::LockTime, secp256k1::PublicKey, transaction::Version};
use holdfast_chain::FeeEstimates;
use holdfast_commit::{
    events::LockedEventHandler,
    persister::Schedule,
    queue::{CommitLock, CommitQueue},
};
use holdfast_gossip::announcement::Announcement;
use holdfast_hub::{Incoming, Node};
use holdfast_leader::{
    Assembled, LightningNode, NodeParts, Phases, Sources,
    run::{chain::Chain, events::Events},
};
use holdfast_lightning::{
    channels::{acceptance::Acceptance, reserve::ReservePolicy},
    ldk::{ChainMonitor, ChannelManager},
};
use holdfast_proto::signer::v1::Progress;
use holdfast_requests::metrics::NodeMetrics;
use lightning::{
    events::Event,
    ln::{
        channel_state::ChannelDetails,
        msgs::{BaseMessageHandler, Init, MessageSendEvent},
    },
};
use prometheus_client::{encoding::text::encode, registry::Registry};

use crate::{
    bitcoind::Bitcoinds,
    commits::{Commits, Order},
    life::Life,
    net::{Message, deliver},
    reader::NoCaches,
    signer::Keys,
    standby::Standby,
    store::Memory,
};

/// What outlives a crash.
pub struct Surroundings {
    pub bitcoind: Bitcoinds,
    pub fees: Arc<FeeEstimates>,
    pub zero_conf_peers: BTreeSet<PublicKey>,
    pub burn_exempt_peers: BTreeSet<PublicKey>,
    pub monitor_writes: Schedule,
    /// The last report that the signers have acknowledged.
    pub progress: Arc<Mutex<Progress>>,
}

pub struct Ours {
    pub id: PublicKey,
    pub keys: Keys,
    pub node: Arc<LightningNode>,
    pub manager: Arc<ChannelManager>,
    pub monitors: Arc<ChainMonitor>,
    pub queue: Arc<CommitQueue>,
    pub chain: Chain,
    pub commits: Commits,
    pub accepts_peers: bool,
    has_gate: bool,
    /// `None` after the crash.
    pub life: Option<Life>,
}

/// Passes events to the node's own handler, and keeps them for the harness.
pub struct Witness {
    events: Arc<Events>,
    /// Each event, and whether the metrics have counted it.
    pub seen: RefCell<Vec<(Event, bool)>>,
}

impl LockedEventHandler for Witness {
    fn handle_event(&self, locked: &CommitLock<'_>, event: Event) {
        let may_count = matches!(event, Event::PaymentForwarded { .. } | Event::PaymentClaimed { .. });
        let count = || may_count.then(|| counted(&self.events.payments.metrics));
        let before = count();
        self.events.handle_event(locked, event.clone());
        self.seen.borrow_mut().push((event, count() > before));
    }
}

/// How many forwards and received payments the metrics have counted.
fn counted(metrics: &NodeMetrics) -> u64 {
    let (mut registry, mut text) = (Registry::default(), String::new());
    metrics.register(&mut registry);
    encode(&mut text, &registry).unwrap();
    let count = |name| text.lines().find_map(|line| line.strip_prefix(name)).map_or(0, |count| count.parse().unwrap());
    count("forwards_total ") + count("payments_total{direction=\"inbound\",outcome=\"succeeded\"} ")
}

impl Ours {
    pub fn start(around: &Surroundings, keys: Keys, store: &Memory, standby: Standby, order: Order) -> Self {
        let Surroundings { bitcoind, fees, zero_conf_peers, burn_exempt_peers, monitor_writes, progress } = around;
        let Standby { mut warm, copy, headers, blocks } = standby;
        let life = Life::begin(bitcoind.runtime.handle());
        bitcoind.show();
        let mut loaded = store.load(warm.versions());
        warm.follow(&mut loaded);
        let sources = Sources {
            routing: Default::default(),
            network: Network::Regtest,
            keys: keys.remote.clone(),
            destinations: keys.destinations.clone(),
            bitcoind: bitcoind.client.clone(),
            fees: fees.clone(),
            headers,
            blocks,
            warm,
            loaded,
            caches: Box::new(NoCaches),
            progress: *progress.lock().unwrap(),
            deposit_confirmations: 1,
            monitor_writes: *monitor_writes,
        };
        let parts = NodeParts {
            term: keys.term,
            sources,
            peers_runtime: tokio::runtime::Handle::current(),
            announcement: Announcement { alias: [0; 32], color: [0; 3], addresses: vec![] },
            outbound: Arc::default(),
            rapid_sync: None,
            metrics: NodeMetrics::default(),
            // Peers push, so that both sides can pay at once.
            acceptance: Acceptance {
                max_push_sat: 1_000_000,
                zero_conf_peers: zero_conf_peers.clone(),
                burn_exempt_peers: burn_exempt_peers.clone(),
                ..Acceptance::default()
            },
            reserve: ReservePolicy { fee_rate_sat_per_vb: 300, htlcs_per_channel: 2, per_channel_sat: None },
            consolidation_sat_per_vb: None,
            ceiling_sat: None,
            leave_backup: true,
            reader: store.invoices.clone(),
            peers: vec![],
        };
        let assembled = life.finish(LightningNode::assemble(parts, &mut Phases::default()));
        let Assembled { node, committer, background } =
            assembled.unwrap_or_else(|error| panic!("our node does not load: {error}"));
        copy.must_equal_cold_load(store, &keys.remote, fees);
        let chain = background.chain;
        Self {
            id: node.node_id(),
            keys,
            node,
            manager: chain.manager.clone(),
            monitors: chain.monitors.clone(),
            queue: chain.queue.clone(),
            chain,
            commits: Commits::new(committer, order),
            accepts_peers: order == Order::PeersFirst,
            has_gate: order != Order::GateOff,
            life: Some(life),
        }
    }

    pub fn life(&self) -> &Life {
        self.life.as_ref().unwrap()
    }

    /// Lets LDK repeat the requests that the signer has put off, as the leader's timer does.
    pub fn ask_signer_again(&self) {
        if self.keys.remote.take_deferred() {
            self.queue.with_state(|_| {
                self.manager.signer_unblocked(None);
                self.monitors.signer_unblocked(None);
            });
        }
    }

    pub fn witness(&self) -> Witness {
        Witness { events: self.chain.events.clone(), seen: RefCell::default() }
    }

    /// The channels, in an order that does not depend on hashing.
    pub fn channels(&self) -> Vec<ChannelDetails> {
        let mut channels = self.manager.list_channels();
        channels.sort_by_key(|channel| channel.channel_id.0);
        channels
    }

    /// Lets the outbox send all that it has. It keeps the order, so a last transaction marks the end.
    pub fn empty_outbox(&self, bitcoind: &Bitcoinds) {
        let mark = Transaction {
            version: Version::TWO,
            lock_time: LockTime::ZERO,
            input: vec![TxIn::default()],
            output: vec![],
        };
        self.chain.outbox.send(vec![mark]);
        self.life().finish(bitcoind.server.marked.notified());
    }

    pub fn handlers(&self) -> &dyn Node {
        &**self.node.hub().node()
    }

    pub fn connected(&self, peer: PublicKey, init: &Init) {
        match self.has_gate {
            true => assert!(self.handlers().connected(peer, init, true)),
            false => self.manager.peer_connected(peer, init, true).unwrap(),
        }
    }

    pub fn disconnected(&self, peer: PublicKey) {
        match self.has_gate {
            true => self.handlers().disconnected(peer),
            false => self.manager.peer_disconnected(peer),
        }
    }

    pub fn receive(&self, peer: PublicKey, message: Message) {
        match message {
            Message::Sent(Incoming::Channel(message)) if self.has_gate => self.handlers().receive(peer, message),
            message => deliver(&*self.manager, peer, message),
        }
    }

    pub fn outgoing(&self) -> Vec<MessageSendEvent> {
        if self.has_gate { self.handlers().outgoing() } else { self.manager.get_and_clear_pending_msg_events() }
    }
}
