//! Our gate and a peer that runs LDK, without crashes: how they close channels although they estimate fees differently,
//! and which of LDK's errors are harmless.

mod quirks;

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use bitcoin::{Amount, Network, OutPoint, ScriptBuf, WitnessProgram, WitnessVersion};
use holdfast_chain::{FeeEstimates, FeeReports};
use holdfast_commit::{
    committer::{Committer, LdkMachine},
    queue::CommitQueue,
};
use holdfast_gossip::logger;
use holdfast_hub::{ChannelMessage, Incoming};
use holdfast_lightning::peers::gate::{
    MessageGate,
    close_fees::CloseFees,
    dust::{DustLimits, USUAL_LIMIT},
    hooks::GateHooks,
};
use lightning::{
    chain::chaininterface::{ConfirmationTarget, FeeEstimator},
    events::{ClosureReason, Event},
    ln::{
        msgs::{Init, MessageSendEvent},
        script::ShutdownScript,
    },
    sign::KeysManager,
    util::config::UserConfig,
};

use crate::{
    chain::{Chain, Direct},
    log::Log,
    net::{Message, deliver, messages},
    node::{DynBroadcaster, DynFees, Manager, Monitors, Node, Parts},
};

const CAPACITY_SAT: u64 = 1_000_000;

/// The fee rate for everything that has to be mined, and the lowest rate that is accepted for a close.
struct Estimates {
    usual: u32,
    close: u32,
}

impl FeeEstimator for Estimates {
    fn get_est_sat_per_1000_weight(&self, target: ConfirmationTarget) -> u32 {
        match target {
            ConfirmationTarget::ChannelCloseMinimum => self.close,
            ConfirmationTarget::MaximumFeeEstimate => 50_000,
            ConfirmationTarget::MinAllowedAnchorChannelRemoteFee
            | ConfirmationTarget::MinAllowedNonAnchorChannelRemoteFee => 253,
            _ => self.usual,
        }
    }
}

/// Estimates that a test can change.
struct Moving(Mutex<Estimates>);

impl FeeEstimator for Moving {
    fn get_est_sat_per_1000_weight(&self, target: ConfirmationTarget) -> u32 {
        self.0.lock().unwrap().get_est_sat_per_1000_weight(target)
    }
}

struct Pair {
    chain: Arc<Mutex<Chain>>,
    /// Our node, and the peer.
    nodes: [Node; 2],
    tips: [u32; 2],
    committer: Committer<LdkMachine<Arc<Manager>, Arc<Monitors>>>,
    /// Whether the peer neither offers nor understands a range of fees, like LND.
    no_ranges: bool,
    /// The fees with which the peer answers our offers for a close, last first. It sees only the offers after these.
    haggles: Vec<u64>,
    lines: Arc<Mutex<VecDeque<String>>>,
    closed: Vec<ClosureReason>,
    their_fees: Arc<Moving>,
    /// Whether our node has announced the channel.
    announced: bool,
}

/// There is only one connection, so peers have nothing to repeat.
struct Prompt;

impl GateHooks for Prompt {
    fn has_repeated(&self, _: &bitcoin::secp256k1::PublicKey, _: tokio::time::Instant) -> bool {
        true
    }
}

impl Pair {
    /// Two nodes with a channel that one of them opened. Ours has the estimates of a replica whose bitcoind has none.
    fn new(theirs: Estimates, opened_by_us: bool, patience: Duration) -> Self {
        Self::with(FeeEstimates::new(Network::Regtest), theirs, opened_by_us, patience, false)
    }

    fn with(ours: FeeEstimates, theirs: Estimates, opened_by_us: bool, patience: Duration, anchors: bool) -> Self {
        let chain = Arc::new(Mutex::new(Chain::new()));
        let (lines, mut config) = (Arc::default(), UserConfig::default());
        config.channel_handshake_config.announce_for_forwarding = true;
        config.channel_handshake_config.minimum_depth = 1;
        config.channel_handshake_config.commit_upfront_shutdown_pubkey = false;
        config.channel_handshake_config.negotiate_anchors_zero_fee_htlc_tx = anchors;
        config.manually_accept_inbound_channels = true;
        // The peer adds nothing to its own fee estimate.
        config.channel_config.force_close_avoidance_max_fee_satoshis = 0;
        config.channel_config.max_dust_htlc_exposure = USUAL_LIMIT;
        let their_fees = Arc::new(Moving(Mutex::new(theirs)));
        let fees: [Arc<DynFees>; 2] = [Arc::new(ours), their_fees.clone()];
        let broadcaster: Arc<DynBroadcaster> = Arc::new(Direct(chain.clone()));
        let mut place = 0;
        let nodes = fees.clone().map(|fees| {
            place += 1;
            let log = Log { name: if place == 1 { "ours" } else { "peer" }, lines: Arc::clone(&lines), keep: 10_000 };
            let parts = Parts { fees, log: Arc::new(log), config: config.clone() };
            Node::new(
                parts,
                KeysManager::new(&[place; 32], 1, 0, true),
                broadcaster.clone(),
                chain.lock().unwrap().tip(),
            )
        });
        let [mut ours, peer] = nodes;
        let queue = Arc::new(CommitQueue::default());
        let gate = MessageGate::with_hooks(ours.manager.clone(), queue.clone(), Box::new(Prompt));
        let bounds = CloseFees::new(ours.manager.clone(), fees[0].clone()).with_patience(patience);
        let dust = DustLimits::new(ours.manager.clone(), fees[0].clone());
        ours.handler = Arc::new(gate.with_close_fees(bounds).with_dust_limits(dust));
        let machine = LdkMachine {
            manager: ours.manager.clone(),
            monitors: ours.monitors.clone(),
            send_package: Box::new(|_| {}),
            process_messages: Box::new(|| {}),
            signer: None,
        };
        let committer = Committer::new(queue, machine);
        let (nodes, closed) = ([ours, peer], vec![]);
        let mut pair = Self {
            chain,
            nodes,
            tips: [0; 2],
            committer,
            no_ranges: false,
            haggles: vec![],
            lines,
            closed,
            their_fees,
            announced: false,
        };

        let [ours, peer] = &pair.nodes;
        let init = |node: &Node, other: &Node| {
            let features = node.handler.provided_init_features(other.id);
            Init { features, networks: None, remote_network_address: None }
        };
        ours.handler.peer_connected(peer.id, &init(peer, ours), true).unwrap();
        peer.handler.peer_connected(ours.id, &init(ours, peer), false).unwrap();
        let (funder, other) = if opened_by_us { (ours, peer) } else { (peer, ours) };
        funder.manager.create_channel(other.id, CAPACITY_SAT, CAPACITY_SAT * 300, 1, None, None).unwrap();
        pair.settle();
        pair
    }

    fn mine(&mut self, blocks: u32) {
        (0..blocks).for_each(|_| self.chain.lock().unwrap().mine());
        self.sync(0);
        self.sync(1);
        self.settle();
    }

    fn sync(&mut self, place: usize) {
        let height = self.chain.lock().unwrap().height();
        for height in self.tips[place] + 1..=height {
            let block = self.chain.lock().unwrap().block(height).clone();
            self.nodes[place].connect(&block, height);
        }
        self.tips[place] = height;
    }

    /// Lets both nodes exchange messages until they are idle.
    fn settle(&mut self) {
        for _ in 0..100 {
            let taken = self.committer.take_and_encode();
            let mut busy = !taken.is_empty();
            let updates = self.committer.release(taken);
            self.committer.acknowledge(updates);
            for place in 0..2 {
                for event in self.nodes[place].take_events() {
                    busy = true;
                    self.handle(place, event);
                }
                let (from, to) = (&self.nodes[place], &self.nodes[1 - place]);
                for event in from.handler.get_and_clear_pending_msg_events() {
                    self.announced |=
                        place == 0 && matches!(event, MessageSendEvent::BroadcastChannelAnnouncement { .. });
                    for mut message in messages(event).into_iter().flat_map(|(_, all)| all) {
                        if let (Message::Sent(Incoming::Channel(ChannelMessage::ClosingSigned(offer))), true) =
                            (&mut message, self.no_ranges)
                        {
                            offer.fee_range = None;
                            if let Some(fee_satoshis) = self.haggles.pop() {
                                offer.fee_satoshis = fee_satoshis;
                                deliver(&*from.handler, to.id, message);
                                busy = true;
                                continue;
                            }
                        }
                        busy = true;
                        deliver(&*to.handler, from.id, message);
                    }
                }
            }
            if !busy {
                return;
            }
        }
        panic!("the nodes never come to rest");
    }

    fn handle(&mut self, place: usize, event: Event) {
        let manager = &self.nodes[place].manager;
        match event {
            Event::OpenChannelRequest { temporary_channel_id, counterparty_node_id, .. } => {
                manager.accept_inbound_channel(&temporary_channel_id, &counterparty_node_id, 1, None).unwrap();
            }
            Event::FundingGenerationReady { temporary_channel_id, counterparty_node_id, output_script, .. } => {
                let tx = self.chain.lock().unwrap().fund(output_script, Amount::from_sat(CAPACITY_SAT));
                manager.funding_transaction_generated(temporary_channel_id, counterparty_node_id, tx).unwrap();
            }
            Event::ChannelClosed { reason, .. } => self.closed.push(reason),
            _ => {}
        }
    }

    /// Lets the peer close the channel, to a taproot address. Returns the fee.
    fn close(&mut self) -> u64 {
        let [ours, peer] = &self.nodes;
        let channel = peer.channels().remove(0);
        let taproot = WitnessProgram::new(WitnessVersion::V1, &[2; 32]).unwrap();
        let to = ShutdownScript::try_from(ScriptBuf::new_witness_program(&taproot)).unwrap();
        let closing = peer.manager.close_channel_with_feerate_and_script(&channel.channel_id, &ours.id, None, Some(to));
        closing.unwrap();
        // A repeated offer waits for the next commit.
        (0..=self.haggles.len()).for_each(|_| self.settle());
        let by_both = |reason: &ClosureReason| {
            use ClosureReason::*;
            matches!(reason, LocallyInitiatedCooperativeClosure | CounterpartyInitiatedCooperativeClosure)
        };
        assert!(self.closed.len() == 2 && self.closed.iter().all(by_both), "{:?}\n{:#?}", self.closed, self.errors());
        let funding: OutPoint = channel.funding_txo.unwrap().into_bitcoin_outpoint();
        let chain = self.chain.lock().unwrap();
        let tx = chain.spender(&funding).unwrap();
        CAPACITY_SAT - tx.output.iter().map(|output| output.value.to_sat()).sum::<u64>()
    }

    /// The errors that our LDK logged.
    fn errors(&self) -> Vec<String> {
        let lines = self.lines.lock().unwrap();
        let errors = lines.iter().filter_map(|line| line.strip_prefix("ours ERROR"));
        errors.map(|line| line.trim_start().split_once(' ').unwrap().1.to_owned()).collect()
    }
}

/// Converts satoshi per virtual byte into satoshi per 1000 weight units.
const fn sat_per_vb(rate: u32) -> u32 {
    rate * 250
}

/// How long we wait for an answer before we offer more than the usual fee.
const AT_ONCE: Duration = Duration::ZERO;
const NEVER: Duration = Duration::from_secs(3600);

#[test]
fn p7_as_the_fundee_we_accept_the_lowest_fee() {
    // Core Lightning's offer without estimates: one satoshi per virtual byte, and no more.
    let mut pair = Pair::new(Estimates { usual: 253, close: 253 }, false, NEVER);
    pair.mine(6);
    assert_eq!(pair.close(), 182);
}

/// LND offers at most 10 sat/vB for a commitment with anchors and knows no ranges; Eclair offers at most 10 or 20 for a close.
#[test]
fn p7_in_a_spike_a_peer_with_capped_rates_opens_keeps_and_closes_a_channel() {
    for no_ranges in [true, false] {
        let (ours, dear) = (FeeEstimates::new(Network::Bitcoin), vec![sat_per_vb(300)]);
        let floor = vec![sat_per_vb(30)];
        ours.update(&FeeReports {
            floor,
            next: dear.clone(),
            soon: dear.clone(),
            usual: dear.clone(),
            slow: dear,
            height: 0,
        });
        let mut pair = Pair::with(ours, Estimates { usual: sat_per_vb(10), close: sat_per_vb(10) }, false, NEVER, true);
        pair.no_ranges = no_ranges;
        pair.mine(6);
        pair.mine(150);
        assert!(pair.closed.is_empty(), "{:?}", pair.closed);
        assert_eq!(pair.close(), 1805);
    }
}

#[test]
fn p7_as_the_funder_we_pay_what_a_peer_without_estimates_wants() {
    // LND's fallback. We learn it only after we have made our offer.
    let mut pair = Pair::new(Estimates { usual: sat_per_vb(25), close: sat_per_vb(25) }, true, NEVER);
    pair.no_ranges = true;
    pair.mine(6);
    assert_eq!(pair.close(), 4512);
}

/// LND begins with its own estimate, and then comes closer.
#[test]
fn p7_as_the_funder_we_repeat_our_offer_to_a_peer_that_names_less() {
    let mut pair = Pair::new(Estimates { usual: 253, close: 253 }, true, NEVER);
    (pair.no_ranges, pair.haggles) = (true, vec![121, 110, 100]);
    pair.mine(6);
    assert!(pair.close() > 121 && pair.haggles.is_empty());
}

/// LND's operator may ask for any fee rate. LND then comes down by a tenth in each round, and LDK allows only one.
#[test]
fn p7_as_the_funder_we_repeat_our_offer_to_a_peer_that_names_too_much() {
    let mut pair = Pair::new(Estimates { usual: 253, close: 253 }, true, NEVER);
    (pair.no_ranges, pair.haggles) = (true, vec![81_000, 90_000, 100_000]);
    pair.mine(6);
    assert!(pair.close() < 20_000 && pair.haggles.is_empty());
}

#[test]
fn p7_a_peer_that_does_not_agree_to_the_usual_fee_is_offered_more() {
    let mut pair = Pair::new(Estimates { usual: sat_per_vb(25), close: sat_per_vb(25) }, true, AT_ONCE);
    pair.mine(6);
    let fee = pair.close();
    assert!((4512..20_000).contains(&fee), "{fee} sat");
}

#[test]
fn p7_a_second_offer_that_crosses_the_peers_answer_forces_no_close() {
    let mut pair = Pair::new(Estimates { usual: sat_per_vb(1), close: sat_per_vb(1) }, true, AT_ONCE);
    pair.mine(6);
    assert_eq!(pair.close(), 722 + 1000);
}

#[test]
fn a_peer_that_asks_for_the_highest_fee_gets_the_usual_one() {
    let mut pair = Pair::new(Estimates { usual: sat_per_vb(1), close: sat_per_vb(1) }, true, NEVER);
    pair.mine(6);
    assert_eq!(pair.close(), 722 + 1000);
    assert!(!pair.errors().is_empty() && pair.errors().iter().all(|error| logger::is_harmless(error)));
}

/// Checks the texts of the LDK version that we build with.
#[test]
fn errors_that_ldk_ignores_are_harmless_to_operators() {
    let mut pair = Pair::new(Estimates { usual: 253, close: 253 }, false, NEVER);
    pair.mine(3);
    // The peer has seen blocks that we have not.
    (0..3).for_each(|_| pair.chain.lock().unwrap().mine());
    pair.sync(1);
    pair.settle();
    // We refuse a channel.
    let [ours, peer] = &pair.nodes;
    peer.manager.create_channel(ours.id, CAPACITY_SAT, 0, 2, None, None).unwrap();
    for event in peer.handler.get_and_clear_pending_msg_events() {
        messages(event).into_iter().flat_map(|(_, all)| all).for_each(|msg| deliver(&*ours.handler, peer.id, msg));
    }
    for event in ours.take_events() {
        let Event::OpenChannelRequest { temporary_channel_id, .. } = event else { continue };
        ours.manager.force_close_broadcasting_latest_txn(&temporary_channel_id, &peer.id, "no".into()).unwrap();
    }
    let errors = pair.errors();
    for text in ["announcement_signatures", "inbound channel request"] {
        assert!(errors.iter().any(|error| error.contains(text)), "nothing about {text}: {errors:#?}");
    }
    assert!(errors.iter().all(|error| logger::is_harmless(error)), "{errors:#?}");
    assert!(!logger::is_harmless("Closing channel: the peer says: Coop Closed"));
}
