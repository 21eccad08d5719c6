//! Onion messages go along channels, and a repeat takes another way. Nodes are numbers, and each test has its own graph.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bitcoin::{
    Network,
    constants::ChainHash,
    secp256k1::{PublicKey, Secp256k1},
};
use holdfast_gossip::{Graph, logger::TracingLogger, message_router::ReachableRouter, message_turns::Turns};
use holdfast_hub::ChannelMessage;
use holdfast_payments::{
    records::payment_message,
    sending::{
        budget::Budget,
        entry::Entry,
        job::Job,
        record::{Record, Stage},
    },
};
use holdfast_proto::node::v1::FailureReason;
use lightning::{
    blinded_path::{
        IntroductionNode,
        message::{BlindedMessagePath, MessageContext, MessageForwardNode, OffersContext},
    },
    ln::{
        channelmanager::PaymentId,
        msgs::{
            BaseMessageHandler, ChannelMessageHandler, Init, OnionMessageHandler, SocketAddress, UnsignedChannelUpdate,
            UnsignedNodeAnnouncement, UpdateFee,
        },
        types::ChannelId,
    },
    offers::{invoice_error::InvoiceError, nonce::Nonce, offer::OfferBuilder},
    onion_message::{
        messenger::{Destination, MessageRouter, MessageSendInstructions, Responder, ResponseInstruction},
        offers::{OffersMessage, OffersMessageHandler},
    },
    routing::gossip::{NodeAlias, NodeId},
    sign::{NodeSigner, ReceiveAuthKey},
    types::features::{ChannelFeatures, InitFeatures, NodeFeatures},
    util::ser::{BigSize, Readable, Writeable},
};

use super::{World, payment_paths::node};

/// Our two peers with a channel, and a connected one without.
const PEERS: [u8; 2] = [1, 2];
const STRANGER: u8 = 3;
/// The first node of the recipient's path.
const FIRST: u8 = 9;
/// The way without hops between us and the first node.
const DIRECT: Vec<u8> = Vec::new();

#[test]
fn a_message_goes_from_a_peer_with_a_channel_through_nodes_that_announce_onion_messages() {
    let net = Net::new(&[(1, 4), (4, 5), (5, FIRST), (2, 6), (6, FIRST), (STRANGER, FIRST)]);
    net.announce(&[4, 5], true);
    net.announce(&[6], false);
    assert_eq!(net.way(), Some(vec![1, 4, 5]), "the first node has announced nothing, not even an address");
    net.announce(&[FIRST], true);
    assert_eq!(net.way(), Some(vec![1, 4, 5]));
}

#[test]
fn a_connected_node_gets_a_message_directly_only_if_it_has_a_channel_or_there_is_no_other_way() {
    let net = Net::new(&[(1, 2), (1, STRANGER)]);
    assert_eq!(net.way_to(net.path_from(2)), Some(DIRECT));
    assert_eq!(
        net.way_to(net.world.path(&[], node(STRANGER))),
        Some(vec![1]),
        "LND would drop it as the recipient too"
    );
    assert_eq!(net.way_to(net.path_from(STRANGER)), Some(vec![1]), "LND would drop it");
    let net = Net::new(&[(1, 2)]);
    assert_eq!(net.way_to(net.world.path(&[], node(STRANGER))), Some(DIRECT));
}

#[test]
fn a_message_without_a_way_along_channels_is_dialled() {
    let net = Net::new(&[(1, 4), (4, FIRST)]);
    net.announce(&[FIRST], true);
    let path = net.router.find_path(net.world.ours.id, vec![node(1)], Destination::BlindedPath(net.path_from(FIRST)));
    let path = path.unwrap();
    assert_eq!((path.intermediate_nodes.len(), path.first_node_addresses.len()), (0, 1));
}

#[test]
fn a_message_avoids_a_disabled_channel() {
    let net = Net::new(&[(1, FIRST), (2, 4), (4, FIRST)]);
    net.announce(&[4], true);
    assert_eq!(net.way(), Some(vec![1]));
    net.disable(1);
    assert_eq!(net.way(), Some(vec![2, 4]));
}

#[test]
fn our_repeated_request_takes_a_detour_and_is_dialled() {
    let net = Net::with_two_ways();
    let pending = Arc::new(Mutex::new(Vec::new()));
    let turns = Turns::new(Handler(pending.clone()));
    let ways = |requests: &[u8]| {
        let destination = Destination::BlindedPath(net.path_from(FIRST));
        let instructions = MessageSendInstructions::WithoutReplyPath { destination };
        pending.lock().unwrap().extend(requests.iter().map(|id| (net.request(*id), instructions.clone())));
        turns.release_pending_messages().iter().map(|_| net.way().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(ways(&[1, 1]), [[1], [1]], "the copies for two reply paths are no repeat");
    assert_eq!(ways(&[1, 2]), [vec![2, 4], vec![1], DIRECT], "each request goes before any spare copy");
    assert_eq!(ways(&[1]), [vec![1], vec![2, 4]], "a further repeat returns to the first way");
}

#[test]
fn each_answer_to_the_same_request_takes_the_next_way() {
    let net = Net::with_two_ways();
    let turns = Turns::new(Handler(Arc::default()));
    let ways = [1, 1, 2, 1, 1].map(|id| {
        turns.handle_message(net.request(id), None, Some(responder(&net.path_from(FIRST)))).unwrap();
        net.way().unwrap()
    });
    assert_eq!(ways, [vec![1], vec![2, 4], vec![1], DIRECT, vec![1]]);
}

/// The harness runs no loop that tells the router of our channels, so each of them is new to it.
#[test]
fn a_request_leaves_through_a_channel_that_has_just_opened() {
    let (world, peer) = asking_for_an_invoice();
    assert!(world.ours.chain.events.onion_messenger.next_onion_message_for_peer(peer).is_some());
}

/// The repeat is dialled. A busy node gets messages about its channels all the time.
#[test]
fn traffic_on_a_channel_does_not_repeat_a_request() {
    let (world, peer) = asking_for_an_invoice();
    let messenger = &world.ours.chain.events.onion_messenger;
    let sent = || std::iter::from_fn(|| messenger.next_onion_message_for_peer(peer)).count();
    assert!(sent() > 0);
    let update = UpdateFee { channel_id: ChannelId([9; 32]), feerate_per_kw: 1000 };
    world.ours.handlers().receive(peer, ChannelMessage::UpdateFee(Box::new(update)));
    assert_eq!(sent(), 0, "the invoice has had no time to arrive");
    // The node's timer makes this call.
    world.ours.manager.message_received();
    assert!(sent() > 0);
}

#[test]
fn a_request_is_repeated_once_at_each_tick_until_its_payment_ends() {
    let (world, peer) = asking_for_an_invoice();
    let (manager, messenger) = (&world.ours.manager, &world.ours.chain.events.onion_messenger);
    let sent = || std::iter::from_fn(|| messenger.next_onion_message_for_peer(peer)).count();
    // The node's timer makes these calls.
    let tick = || {
        manager.message_received();
        world.ours.node.payments.offers.message_router.requests.tick(manager.list_recent_payments());
        sent()
    };
    assert!(sent() > 0);
    let of_ldk = tick();
    assert!(of_ldk > 0);
    assert_eq!([tick(), tick(), sent()], [of_ldk, of_ldk, 0]);
    manager.abandon_payment(PaymentId([1; 32]));
    assert_eq!(tick(), 0);
}

#[test]
fn a_payment_without_an_invoice_fails_with_advice() {
    let mut world = World::with_payee();
    let (id, accepted) = (super::retries::hash().0, world.ours.node.payments.sending.accepted.clone());
    let job = Job::RequestInvoice { offer: String::new(), payer_note: None };
    let record = Record::new(job, Stage::Begun, 1000, Budget { max_fee_msat: 0, timeout: Duration::ZERO });
    world.ours.queue.with_state(|locked| {
        accepted.put(locked, id, Entry::new(record));
        accepted.fail(locked, id, None, FailureReason::NoInvoice);
    });
    world.commit_all();
    let advice = payment_message(world.store.invoices.sent(id).unwrap()).advice;
    assert!(advice.starts_with("the payee sent no invoice in time"), "{advice}");
}

#[test]
fn no_path_for_messages_begins_at_a_blocked_peer() {
    let world = World::with_payee();
    let payments = &world.ours.node.payments;
    let router = &payments.offers.message_router;
    let first_nodes = || {
        let peers = PEERS.map(|peer| MessageForwardNode { node_id: node(peer), short_channel_id: Some(peer.into()) });
        let (key, context) = (ReceiveAuthKey([1; 32]), MessageContext::Custom(Vec::new()));
        let paths = router.create_blinded_paths(world.ours.id, key, context, peers.into(), &Secp256k1::new());
        paths.unwrap().iter().map(|path| path.introduction_node().clone()).collect::<Vec<_>>()
    };
    assert_eq!(first_nodes(), [IntroductionNode::NodeId(node(2))]);
    payments.sending.accepted.router.set_blocked(node(2), true);
    assert_eq!(first_nodes(), [IntroductionNode::NodeId(node(1))]);
}

/// Strangers may send fifty requests a second. They choose where each answer goes, and a copy makes it take a detour.
#[test]
fn p9_an_answer_costs_less_than_one_reading_of_a_graph_of_mainnets_size() {
    const ANSWERS: usize = 10;
    let net = Net::new(&[]);
    let nodes = net.grow(15_000, 50_000);
    net.router.learn_channels(&[net.world.private(1, 1)]);
    let paths = nodes.iter().rev().take(ANSWERS).map(|first| net.world.path(&[], *first)).collect::<Vec<_>>();
    let turns = Turns::new(Handler(Arc::default()));
    let request = net.request(1);

    let began = Instant::now();
    {
        let graph = net.graph.read_only();
        let ids = graph.nodes().unordered_iter().flat_map(|(_, node)| &node.channels);
        assert_eq!(ids.filter_map(|id| graph.node(&graph.channel(*id)?.node_one)).count(), 100_000);
    }
    let reading = began.elapsed();

    let began = Instant::now();
    for path in paths {
        turns.handle_message(request.clone(), None, Some(responder(&path))).unwrap();
        net.router.find_path(net.world.ours.id, vec![node(1)], Destination::BlindedPath(path)).unwrap();
    }
    let answer = began.elapsed() / ANSWERS as u32;
    println!("an answer took {answer:?}, and a reading {reading:?}");
    assert!(answer < reading);
}

/// Begins to pay an offer of a node behind a peer, and returns that peer.
fn asking_for_an_invoice() -> (World, PublicKey) {
    let (world, channel) = World::with_one_channel();
    let (peer, graph) = (channel.counterparty.node_id, &world.ours.node.payments.sending.accepted.router.graph);
    for (id, other) in [(1, world.ours.id), (2, node(FIRST))] {
        let mut ends = [peer, other].map(NodeId::from);
        ends.sort();
        graph.add_channel_from_partial_announcement(id, None, 0, ChannelFeatures::empty(), ends[0], ends[1]).unwrap();
    }
    let mut init = Init { features: InitFeatures::empty(), networks: None, remote_network_address: None };
    init.features.set_onion_messages_optional();
    let messenger = &world.ours.chain.events.onion_messenger;
    messenger.peer_connected(peer, &init, true).unwrap();
    let offer = OfferBuilder::new(node(FIRST)).chain(Network::Regtest).amount_msats(1000).build().unwrap();
    world.ours.manager.pay_for_offer(&offer, None, PaymentId([1; 32]), Default::default()).unwrap();
    (world, peer)
}

struct Net {
    world: World,
    graph: Arc<Graph>,
    router: ReachableRouter,
}

impl Net {
    /// The public channels between these nodes get the ids 1, 2 and so on.
    fn new(channels: &[(u8, u8)]) -> Self {
        let world = World::with_payee();
        let graph = Arc::new(Graph::new(Network::Regtest, Arc::new(TracingLogger)));
        for (id, (one, other)) in (1..).zip(channels) {
            let mut ends = [*one, *other].map(|end| NodeId::from(node(end)));
            ends.sort();
            graph
                .add_channel_from_partial_announcement(id, None, 0, ChannelFeatures::empty(), ends[0], ends[1])
                .unwrap();
        }
        let payments = world.ours.node.payments.sending.accepted.router.clone();
        let router = ReachableRouter::new(graph.clone(), world.ours.keys.remote.clone(), payments);
        router.learn_channels(&PEERS.map(|peer| world.private(peer, peer)));
        Self { world, graph, router }
    }

    fn with_two_ways() -> Self {
        let net = Self::new(&[(1, FIRST), (2, 4), (4, FIRST)]);
        net.announce(&[4, FIRST], true);
        net
    }

    /// Fills the graph with nodes that forward onion messages. As on mainnet, a node with many channels attracts more.
    fn grow(&self, node_count: usize, channel_count: usize) -> Vec<PublicKey> {
        let step = node(200);
        let mut nodes: Vec<_> =
            std::iter::successors(Some(node(201)), |last| last.combine(&step).ok()).take(node_count).collect();
        nodes[100] = node(PEERS[0]);
        let ids: Vec<_> = nodes.iter().map(NodeId::from_pubkey).collect();
        let (mut taken, mut random) = (vec![0], 1_u64);
        for id in 0..channel_count {
            let new = 1 + id * (node_count - 1) / channel_count;
            let old = loop {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let old = taken[(random >> 33) as usize % taken.len()];
                if old != new {
                    break old;
                }
            };
            taken.extend([new, old]);
            let (one, two) = (ids[new].min(ids[old]), ids[new].max(ids[old]));
            self.graph
                .add_channel_from_partial_announcement(id as u64, None, 0, ChannelFeatures::empty(), one, two)
                .unwrap();
        }
        self.announce_ids(nodes.iter().copied(), true);
        nodes
    }

    /// The nodes announce an address, and whether they forward onion messages.
    fn announce(&self, nodes: &[u8], forwards: bool) {
        self.announce_ids(nodes.iter().copied().map(node), forwards);
    }

    fn announce_ids(&self, nodes: impl Iterator<Item = PublicKey>, forwards: bool) {
        let mut features = NodeFeatures::empty();
        if forwards {
            features.set_onion_messages_optional();
        }
        for id in nodes {
            let announcement = UnsignedNodeAnnouncement {
                features: features.clone(),
                timestamp: 1,
                node_id: id.into(),
                rgb: [0; 3],
                alias: NodeAlias([0; 32]),
                addresses: vec![SocketAddress::TcpIpV4 { addr: [127, 0, 0, 1], port: 9735 }],
                excess_address_data: vec![],
                excess_data: vec![],
            };
            self.graph.update_node_from_unsigned_announcement(&announcement).unwrap();
        }
    }

    fn disable(&self, short_channel_id: u64) {
        const DISABLED: u8 = 2;
        let update = UnsignedChannelUpdate {
            chain_hash: ChainHash::REGTEST,
            short_channel_id,
            timestamp: std::time::UNIX_EPOCH.elapsed().unwrap().as_secs().try_into().unwrap(),
            message_flags: 1,
            channel_flags: DISABLED,
            cltv_expiry_delta: 80,
            htlc_minimum_msat: 1,
            htlc_maximum_msat: 1000,
            fee_base_msat: 0,
            fee_proportional_millionths: 0,
            excess_data: vec![],
        };
        self.graph.update_channel_unsigned(&update).unwrap();
    }

    /// Returns a path to a private recipient behind this node.
    fn path_from(&self, first: u8) -> BlindedMessagePath {
        self.world.path(&[MessageForwardNode { node_id: node(first), short_channel_id: None }], node(99))
    }

    fn way(&self) -> Option<Vec<u8>> {
        self.way_to(self.path_from(FIRST))
    }

    fn way_to(&self, path: BlindedMessagePath) -> Option<Vec<u8>> {
        let peers = PEERS.into_iter().chain([STRANGER]).map(node).collect();
        let path = self.router.find_path(self.world.ours.id, peers, Destination::BlindedPath(path)).ok()?;
        path.intermediate_nodes.iter().map(|hop| (1..FIRST).find(|number| node(*number) == *hop)).collect()
    }

    /// The same id gives the same request.
    fn request(&self, id: u8) -> OffersMessage {
        let offer = OfferBuilder::new(node(99)).amount_msats(1000).build().unwrap();
        let key = self.world.ours.keys.remote.get_expanded_key();
        let (nonce, secp) = (Nonce::try_from(&[id; Nonce::LENGTH][..]).unwrap(), Secp256k1::new());
        let request = offer.request_invoice(&key, nonce, &secp, PaymentId([id; 32])).unwrap();
        OffersMessage::InvoiceRequest(request.build_and_sign().unwrap())
    }
}

/// LDK lets others make one only from its encoding: a length, and the path as record 0.
fn responder(path: &BlindedMessagePath) -> Responder {
    let with_length = |bytes: Vec<u8>| [BigSize(bytes.len() as u64).encode(), bytes].concat();
    Responder::read(&mut &with_length([vec![0], with_length(path.encode())].concat())[..]).unwrap()
}

/// Answers each message with an error, and releases the messages that the test has queued.
struct Handler(Arc<Mutex<Vec<(OffersMessage, MessageSendInstructions)>>>);

impl OffersMessageHandler for Handler {
    fn handle_message(
        &self,
        _: OffersMessage,
        _: Option<OffersContext>,
        responder: Option<Responder>,
    ) -> Option<(OffersMessage, ResponseInstruction)> {
        Some((OffersMessage::InvoiceError(InvoiceError::from_string("any".into())), responder?.respond()))
    }

    fn release_pending_messages(&self) -> Vec<(OffersMessage, MessageSendInstructions)> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}
