//! One of the two peers: its LDK, its connection, and how it answers events.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use bitcoin::{Amount, ScriptBuf, Txid, hashes::Hash, secp256k1::PublicKey};
use holdfast_hub::Outgoing;
use holdfast_wire::{gossip::Gossip, message::encode};
use lightning::{
    chain::{
        chaininterface::{ConfirmationTarget, FeeEstimator},
        transaction::OutPoint,
    },
    events::Event,
    ln::{msgs::Init, types::ChannelId},
    sign::KeysManager,
    types::payment::PaymentPreimage,
    util::config::{MaxDustHTLCExposure, UserConfig},
};

use super::{panics, sockets::Socket};
use crate::{
    chain::{Chain, Direct},
    log::Log,
    net::{Message, deliver},
    node::{Node, Parts},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Customer,
    Hostile,
}

pub struct Peer {
    pub role: Role,
    pub node: Node,
    pub fees: Arc<Estimate>,
    pub log: Arc<Log>,
    chain: Arc<Mutex<Chain>>,
    pub socket: Option<Socket>,
    /// Whether its LDK and ours know of a connection. The socket may outlast that.
    pub is_connected: bool,
    pub to_ours: VecDeque<Vec<u8>>,
    pub to_peer: VecDeque<Message>,
    pub answer: Answer,
    pub held: Vec<PaymentPreimage>,
    pub funding: Funding,
    /// The output that it names, unless its funding is real or too small.
    pub false_output: Option<OutPoint>,
    /// The funding outputs of its last channel, and of the last one whose commitment it has published.
    pub last_output: Option<OutPoint>,
    pub closed_output: Option<OutPoint>,
    pub has_panicked: bool,
}

/// What a peer does with a payment.
#[derive(Clone, Copy)]
pub enum Answer {
    Claim,
    Fail,
    Hold,
}

/// The output that a peer names and signs for when it opens a channel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Funding {
    Real,
    OfCustomer,
    OfLastChannel,
    Missing,
    TooSmall,
    /// A confirmed output that the peer can spend in any way.
    OwnUtxo,
    OfClosedChannel,
}

pub const FUNDINGS: [Funding; 7] = [
    Funding::Real,
    Funding::OfCustomer,
    Funding::OfLastChannel,
    Funding::Missing,
    Funding::TooSmall,
    Funding::OwnUtxo,
    Funding::OfClosedChannel,
];

pub const USUAL_RATE: u32 = 1000;

/// A peer accepts every fee rate, and proposes this one.
pub struct Estimate(AtomicU32);

impl Estimate {
    pub fn set(&self, sat_per_kw: u32) {
        self.0.store(sat_per_kw, Relaxed);
    }
}

impl FeeEstimator for Estimate {
    fn get_est_sat_per_1000_weight(&self, target: ConfirmationTarget) -> u32 {
        use ConfirmationTarget::*;
        match target {
            MaximumFeeEstimate => 1_000_000,
            MinAllowedAnchorChannelRemoteFee | MinAllowedNonAnchorChannelRemoteFee | ChannelCloseMinimum => 253,
            _ => self.0.load(Relaxed),
        }
    }
}

pub fn config() -> UserConfig {
    let mut config = UserConfig { manually_accept_inbound_channels: true, ..UserConfig::default() };
    config.channel_handshake_config.negotiate_anchors_zero_fee_htlc_tx = true;
    config.channel_handshake_config.max_inbound_htlc_value_in_flight_percent_of_channel = 100;
    config.channel_handshake_config.commit_upfront_shutdown_pubkey = false;
    config.channel_handshake_limits.force_announced_channel_preference = false;
    config.channel_config.max_dust_htlc_exposure = MaxDustHTLCExposure::FixedLimitMsat(u64::MAX / 2);
    config
}

impl Peer {
    pub fn new(role: Role, seed: [u8; 32], chain: &Arc<Mutex<Chain>>, log: &Log) -> Self {
        let fees = Arc::new(Estimate(USUAL_RATE.into()));
        let log = Arc::new(Log { name: if role == Role::Hostile { "hostile" } else { "customer" }, ..log.clone() });
        let parts = Parts { fees: fees.clone(), log: log.clone(), config: config() };
        let tip = chain.lock().unwrap().tip();
        Self {
            role,
            node: Node::new(parts, KeysManager::new(&seed, 1, 0, true), Arc::new(Direct(chain.clone())), tip),
            fees,
            log,
            chain: chain.clone(),
            socket: None,
            is_connected: false,
            to_ours: VecDeque::new(),
            to_peer: VecDeque::new(),
            answer: Answer::Claim,
            held: Vec::new(),
            funding: Funding::Real,
            false_output: None,
            last_output: None,
            closed_output: None,
            has_panicked: false,
        }
    }

    /// Calls its LDK. Returns `None` if that has ever panicked.
    pub fn ldk<T>(&mut self, call: impl FnOnce(&Node) -> T) -> Option<T> {
        let result = match self.role {
            Role::Customer => Some(call(&self.node)),
            Role::Hostile if self.has_panicked => None,
            Role::Hostile => panics::excuse(|| call(&self.node)),
        };
        self.has_panicked = result.is_none();
        result
    }

    pub fn init(&self) -> Vec<u8> {
        let mut features = self.node.handler.provided_init_features(self.node.id);
        features.set_onion_messages_optional();
        features.set_gossip_queries_optional();
        encode(&Init { features, networks: None, remote_network_address: None })
    }

    pub fn hang_up(&mut self, ours: PublicKey) {
        self.is_connected = false;
        self.to_ours.clear();
        self.to_peer.clear();
        self.ldk(|node| node.handler.peer_disconnected(ours));
    }

    /// Passes it a message, if there is one, and lets it finish its work. Returns the events that it has seen.
    pub fn work(&mut self, from_ours: Option<(PublicKey, Message)>) -> Vec<Event> {
        if let Some((ours, message)) = from_ours {
            self.ldk(|node| deliver(&*node.handler, ours, message));
        }
        let mut seen = Vec::new();
        loop {
            let pass = self.ldk(|node| {
                let forwards = node.manager.needs_pending_htlc_processing();
                if forwards {
                    node.manager.process_pending_htlc_forwards();
                }
                (forwards, node.take_events(), node.handler.get_and_clear_pending_msg_events())
            });
            let (forwards, events, sent) = pass.unwrap_or_default();
            if !forwards && events.is_empty() && sent.is_empty() {
                return seen;
            }
            for outgoing in sent.into_iter().filter(|_| self.is_connected).map(Outgoing::from) {
                match outgoing {
                    Outgoing::To { messages, .. } => self.to_ours.extend(messages),
                    Outgoing::Broadcast(gossip) => self.to_ours.extend(gossip.iter().map(Gossip::encode)),
                }
            }
            events.iter().for_each(|event| self.handle(event));
            seen.extend(events);
        }
    }

    /// Each call to LDK fails if our node has closed the channel meanwhile.
    fn handle(&mut self, event: &Event) {
        match event {
            Event::OpenChannelRequest { temporary_channel_id: id, counterparty_node_id: ours, .. } => {
                self.ldk(|node| node.manager.accept_inbound_channel(id, ours, 0, None));
            }
            Event::FundingGenerationReady {
                temporary_channel_id,
                counterparty_node_id,
                channel_value_satoshis,
                output_script,
                ..
            } => self.fund(*temporary_channel_id, *counterparty_node_id, output_script, *channel_value_satoshis),
            Event::ChannelPending { funding_txo, .. } => {
                self.last_output = Some(OutPoint { txid: funding_txo.txid, index: funding_txo.vout as u16 });
            }
            Event::PaymentClaimable { payment_hash, purpose, .. } => match (self.answer, purpose.preimage()) {
                (Answer::Claim, Some(preimage)) => _ = self.ldk(|node| node.manager.claim_funds(preimage)),
                (Answer::Hold, Some(preimage)) => self.held.push(preimage),
                _ => _ = self.ldk(|node| node.manager.fail_htlc_backwards(payment_hash)),
            },
            Event::BumpTransaction(bump) => _ = self.ldk(|node| node.bump(bump)),
            _ => {}
        }
    }

    fn fund(&mut self, id: ChannelId, ours: PublicKey, script: &ScriptBuf, sat: u64) {
        let paying = |sat| self.chain.lock().unwrap().fund(script.clone(), Amount::from_sat(sat));
        let named = match self.funding {
            Funding::Real => {
                let tx = paying(sat);
                self.ldk(|node| node.manager.funding_transaction_generated(id, ours, tx));
                return;
            }
            Funding::TooSmall => {
                let tx = paying(sat - 1);
                self.chain.lock().unwrap().submit(&tx);
                Some(OutPoint { txid: tx.compute_txid(), index: 0 })
            }
            _ => self.false_output,
        };
        let named = named.unwrap_or(OutPoint { txid: Txid::all_zeros(), index: u16::MAX });
        self.ldk(|node| node.manager.unsafe_manual_funding_transaction_generated(id, ours, named));
    }
}
