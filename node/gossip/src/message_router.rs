//! Chooses the ways of our onion messages, and the blinded paths through which others' messages reach us.
//!
//! LDK dials the first node of a path, but LND drops the messages of a peer without a channel. So ours go along channels
//! first, and only a repeat or a message without such a way is dialled.
//!
//! LDK's paths begin at the node itself as soon as it has a public channel. Many senders dial the beginning of a path,
//! so if the node announces no address, they cannot use it. A private node's paths begin at the peer with the most
//! public channels, so a stranger could open a channel to us and take all of them.

use std::{
    cell::Cell,
    collections::{HashMap, HashSet},
    sync::Arc,
};

use bitcoin::secp256k1::{PublicKey, Secp256k1, Signing, Verification};
use holdfast_signer_client::RemoteKeys;
use lightning::{
    blinded_path::{
        IntroductionNode,
        message::{BlindedMessagePath, MessageContext, MessageForwardNode, OffersContext},
    },
    ln::channel_state::ChannelDetails,
    onion_message::messenger::{DefaultMessageRouter, Destination, MessageRouter, OnionMessagePath},
    routing::gossip::{NodeId, NodeInfo},
    sign::ReceiveAuthKey,
};
use parking_lot::{Mutex, MutexGuard};

use super::{
    log_pause::LogPause,
    message_turns::next_turn,
    message_ways::{NoWay, Search},
    open_requests::OpenRequests,
};
use crate::{Graph, Logger, Router};

/// Sends onion messages along channels. If strangers cannot connect to the node, a path through its oldest peer comes first.
pub struct ReachableRouter {
    graph: Arc<Graph>,
    keys: Arc<RemoteKeys>,
    ldk: DefaultMessageRouter<Arc<Graph>, Logger, Arc<RemoteKeys>>,
    channels: Mutex<OurChannels>,
    /// Knows the nodes that no path may name.
    payments: Arc<Router>,
    no_way_log: LogPause,
    pub requests: OpenRequests,
}

/// What LDK does not tell a router.
#[derive(Default)]
struct OurChannels {
    /// The confirmations of each peer's oldest channel.
    ages: HashMap<PublicKey, u32>,
    /// The peers with a channel that has finished opening.
    open: HashSet<PublicKey>,
    /// The peer of each public channel. With a private one here, a stranger's reply path could probe for it.
    peers: HashMap<u64, PublicKey>,
}

impl OurChannels {
    /// Names the path's first node by its id, if it is named by one of our channels. LDK looks only in the graph, which may
    /// lack a new channel after a takeover, just when LDK repeats each request for an invoice.
    fn resolve(&self, us: &PublicKey, path: BlindedMessagePath) -> BlindedMessagePath {
        let IntroductionNode::DirectedShortChannelId(end, scid) = path.introduction_node() else { return path };
        match self.peers.get(scid) {
            Some(peer) => beginning_at(*end.select_pubkey(us, peer), &path),
            None => path,
        }
    }

    /// Returns those of the connected `peers` that have a channel, and whether it is open.
    fn exits(&self, peers: &[PublicKey]) -> HashMap<NodeId, bool> {
        let with_channel = peers.iter().filter(|peer| self.ages.contains_key(peer));
        with_channel.map(|peer| (NodeId::from_pubkey(peer), self.open.contains(peer))).collect()
    }
}

/// The node that a message must reach first, unless a channel that we do not know names it.
fn first_node(to: &Destination) -> Option<PublicKey> {
    match to {
        Destination::Node(node) => Some(*node),
        Destination::BlindedPath(path) => match path.introduction_node() {
            IntroductionNode::NodeId(node) => Some(*node),
            IntroductionNode::DirectedShortChannelId(..) => None,
        },
    }
}

/// Returns the shortest way along channels. From the second turn on, a detour follows if there is one.
///
/// We ourselves and a peer with an open channel need no way. Any other peer does, even for a message that ends there.
fn along_channels(search: &Search<'_>, turn: usize) -> Result<Vec<Vec<PublicKey>>, NoWay> {
    if search.to == search.us || search.exits.get(&search.to) == Some(&true) {
        return Ok(Vec::new());
    }
    let mut ways = vec![search.way(&[])?];
    if turn > 0 {
        ways.push(search.way(&ways[0])?);
        ways.dedup();
    }
    Ok(ways)
}

fn beginning_at(first: PublicKey, path: &BlindedMessagePath) -> BlindedMessagePath {
    BlindedMessagePath::from_blinded_path(first, path.blinding_point(), path.blinded_hops().to_vec())
}

impl ReachableRouter {
    pub fn new(graph: Arc<Graph>, keys: Arc<RemoteKeys>, payments: Arc<Router>) -> Self {
        let ldk = DefaultMessageRouter::new(graph.clone(), keys.clone());
        Self {
            ldk,
            graph,
            keys,
            payments,
            channels: Mutex::default(),
            no_way_log: LogPause::default(),
            requests: OpenRequests::default(),
        }
    }

    pub fn learn_channels(&self, channels: &[ChannelDetails]) {
        let mut ours = OurChannels::default();
        for channel in channels {
            let peer = channel.counterparty.node_id;
            let age = ours.ages.entry(peer).or_default();
            *age = channel.confirmations.unwrap_or(0).max(*age);
            ours.open.extend(channel.is_channel_ready.then_some(peer));
            ours.peers.extend(channel.short_channel_id.filter(|_| channel.is_announced).map(|scid| (scid, peer)));
        }
        *self.channels() = ours;
    }

    fn channels(&self) -> MutexGuard<'_, OurChannels> {
        self.channels.lock()
    }

    /// A router for one offer or refund.
    pub fn for_offer(&self) -> OfferRouter<'_> {
        OfferRouter { router: self, direct: Cell::new(None) }
    }

    /// LDK names a path's first node by one of its channels, which may close. Eclair also passes that name on to the hop
    /// before the path, which drops the message unless it runs Eclair too.
    fn by_node_id(&self, path: BlindedMessagePath) -> BlindedMessagePath {
        let first = path.public_introduction_node_id(&self.graph.read_only()).and_then(|id| id.as_pubkey().ok());
        match first {
            Some(id) => beginning_at(id, &path),
            None => path,
        }
    }
}

/// The peer at which paths begin, if strangers cannot reach `us`. Of those that they can reach, it has the oldest channel.
fn entry(
    graph: &Graph,
    ages: &HashMap<PublicKey, u32>,
    us: &PublicKey,
    peers: &[MessageForwardNode],
) -> Option<PublicKey> {
    let graph = graph.read_only();
    let node = |id: &PublicKey| graph.node(&NodeId::from_pubkey(id));
    let has_address =
        |node: &NodeInfo| node.announcement_info.as_ref().is_some_and(|info| !info.addresses().is_empty());
    if node(us).is_some_and(has_address) {
        return None;
    }
    let reach = |id: &PublicKey| node(id).map(|node| (has_address(node), !node.is_tor_only()));
    // Only a peer with a channel stays connected. For the reply path of an invoice, LDK names no channels.
    let has_channel = |peer: &&MessageForwardNode| peer.short_channel_id.is_some() || ages.contains_key(&peer.node_id);
    let peers = peers.iter().filter(has_channel).map(|peer| peer.node_id);
    // An unannounced peer helps only a node that has no path of its own.
    let useful = peers.filter(|id| node(id).is_some() || node(us).is_none());
    useful.max_by_key(|id| (reach(id), ages.get(id), node(id).map(|node| node.channels.len())))
}

impl MessageRouter for ReachableRouter {
    fn find_path(&self, sender: PublicKey, peers: Vec<PublicKey>, to: Destination) -> Result<OnionMessagePath, ()> {
        let turn = next_turn();
        let mut to = match to {
            Destination::BlindedPath(path) => Destination::BlindedPath(self.channels().resolve(&sender, path)),
            node @ Destination::Node(_) => node,
        };
        to.resolve(&self.graph.read_only());
        let Some(first) = first_node(&to) else {
            if self.no_way_log.is_due() {
                tracing::info!("dropped an onion message: its path begins at a channel that the graph does not have");
            }
            return Err(());
        };
        let exits = self.channels().exits(&peers);
        let direct = self.ldk.find_path(sender, peers, to.clone());

        let graph = self.graph.read_only();
        let search = Search { graph: &graph, us: sender.into(), exits, to: first.into() };
        let ways = match along_channels(&search, turn) {
            Ok(ways) if ways.is_empty() => return direct,
            Ok(ways) => ways,
            Err(why) => {
                if self.no_way_log.is_due() {
                    let instead = if direct.is_ok() { "trying a direct connection" } else { "dropping it" };
                    tracing::info!(node_id = %first, "an onion message has no way along channels, because {why}: {instead}");
                }
                return direct;
            }
        };
        let path =
            |hops| OnionMessagePath { intermediate_nodes: hops, destination: to.clone(), first_node_addresses: vec![] };
        let mut paths: Vec<_> = ways.into_iter().map(path).chain(direct).collect();
        Ok(paths.swap_remove(turn % paths.len()))
    }

    fn create_blinded_paths<T: Signing + Verification>(
        &self,
        us: PublicKey,
        key: ReceiveAuthKey,
        context: MessageContext,
        mut peers: Vec<MessageForwardNode>,
        secp: &Secp256k1<T>,
    ) -> Result<Vec<BlindedMessagePath>, ()> {
        peers.retain(|peer| !self.payments.avoids(&peer.node_id));
        let first = entry(&self.graph, &self.channels().ages, &us, &peers);
        let through_peer = first.map(|node_id| {
            // By node id, so that the path outlasts the channel.
            let hops = [MessageForwardNode { node_id, short_channel_id: None }];
            BlindedMessagePath::new(&hops, us, key, context.clone(), &*self.keys, secp)
        });
        // LND looks a next hop's channel up in its graph, which need not have a private channel's alias.
        let peers = peers.into_iter().map(|peer| MessageForwardNode { short_channel_id: None, ..peer }).collect();
        let others = self.ldk.create_blinded_paths(us, key, context.clone(), peers, secp).unwrap_or_default();
        let mut others: Vec<_> = others.into_iter().map(|path| self.by_node_id(path)).collect();
        let taken = through_peer.as_ref().map(BlindedMessagePath::introduction_node);
        others.retain(|path| Some(path.introduction_node()) != taken);
        let paths: Vec<_> = through_peer.into_iter().chain(others).collect();
        if let MessageContext::Offers(OffersContext::OutboundPayment { payment_id, .. }) = context {
            self.requests.expect(payment_id, paths.clone());
        }
        if paths.is_empty() { Err(()) } else { Ok(paths) }
    }
}

/// LDK puts only the first path into an offer or a refund. If that leads through a peer, this keeps the direct one, which
/// our other peers can use without a new connection.
pub struct OfferRouter<'a> {
    router: &'a ReachableRouter,
    direct: Cell<Option<BlindedMessagePath>>,
}

impl OfferRouter<'_> {
    pub fn second_path(&self) -> Option<BlindedMessagePath> {
        self.direct.take()
    }
}

impl MessageRouter for OfferRouter<'_> {
    fn find_path(&self, sender: PublicKey, peers: Vec<PublicKey>, to: Destination) -> Result<OnionMessagePath, ()> {
        self.router.find_path(sender, peers, to)
    }

    fn create_blinded_paths<T: Signing + Verification>(
        &self,
        us: PublicKey,
        key: ReceiveAuthKey,
        context: MessageContext,
        peers: Vec<MessageForwardNode>,
        secp: &Secp256k1<T>,
    ) -> Result<Vec<BlindedMessagePath>, ()> {
        let paths = self.router.create_blinded_paths(us, key, context, peers, secp)?;
        self.direct.set(paths.iter().skip(1).find(|path| path.blinded_hops().len() == 1).cloned());
        Ok(paths)
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{Network, secp256k1::SecretKey};
    use lightning::{
        blinded_path::BlindedHop,
        types::features::ChannelFeatures,
        util::ser::{Readable, Writeable},
    };

    use super::*;
    use crate::logger::TracingLogger;

    const US: u8 = 1;
    const HONEST: u8 = 2;
    const STRANGER: u8 = 3;
    const HUB: u8 = 99;

    fn id(number: u8) -> PublicKey {
        SecretKey::from_slice(&[number; 32]).unwrap().public_key(&Secp256k1::signing_only())
    }

    /// Each node has a public channel with the hub for each time that it is listed.
    fn graph_with(public: &[u8]) -> Graph {
        let graph = Graph::new(Network::Regtest, Arc::new(TracingLogger));
        for (scid, node) in (1..).zip(public) {
            let mut ends = [*node, HUB].map(|end| NodeId::from_pubkey(&id(end)));
            ends.sort();
            let features = ChannelFeatures::empty();
            graph.add_channel_from_partial_announcement(scid, None, 0, features, ends[0], ends[1]).unwrap();
        }
        graph
    }

    fn entry_with(public: &[u8]) -> Option<PublicKey> {
        let graph = graph_with(public);
        let peers = [HONEST, STRANGER].map(|peer| MessageForwardNode { node_id: id(peer), short_channel_id: None });
        entry(&graph, &HashMap::from([(id(HONEST), 100), (id(STRANGER), 6)]), &id(US), &peers)
    }

    #[test]
    fn p9_a_strangers_new_channel_takes_no_path_from_an_older_peer() {
        assert_eq!(entry_with(&[HONEST, STRANGER, STRANGER]), Some(id(HONEST)));
        assert_eq!(entry_with(&[US, HONEST, STRANGER, STRANGER]), Some(id(HONEST)));
        assert_eq!(entry_with(&[]), Some(id(HONEST)));
    }

    #[test]
    fn p7_a_path_that_begins_at_one_of_our_channels_needs_no_graph() {
        let ours = |scid| OurChannels { peers: HashMap::from([(scid, id(HONEST))]), ..Default::default() };
        for (first, other) in [(US, HONEST), (HONEST, US)] {
            let hop = BlindedHop { blinded_node_id: id(8), encrypted_payload: vec![1, 2, 3] };
            let by_node = BlindedMessagePath::from_blinded_path(id(first), id(9), vec![hop]);
            // Instead of its 33 bytes, BOLT 1 lets a channel name a node, after a 1 if its id is the greater one.
            let end = u8::from(id(first).serialize() > id(other).serialize());
            let bytes = [&[end][..], &7u64.to_be_bytes(), &by_node.encode()[33..]].concat();
            let by_channel = BlindedMessagePath::read(&mut &bytes[..]).unwrap();
            assert_eq!(ours(7).resolve(&id(US), by_channel.clone()), by_node);
            assert_eq!(ours(8).resolve(&id(US), by_channel.clone()), by_channel);
        }
    }

    #[test]
    fn a_path_begins_at_an_unannounced_peer_only_as_a_last_resort() {
        assert_eq!(entry_with(&[STRANGER]), Some(id(STRANGER)));
        assert_eq!(entry_with(&[US]), None);
    }

    #[test]
    fn a_message_for_a_peer_without_an_open_channel_goes_through_the_hub() {
        let graph = graph_with(&[STRANGER]);
        let ways = |with_channel: &[u8], open: &[u8]| {
            let ours = OurChannels {
                ages: with_channel.iter().map(|peer| (id(*peer), 0)).collect(),
                open: open.iter().map(|peer| id(*peer)).collect(),
                ..Default::default()
            };
            let exits = ours.exits(&[id(HUB), id(STRANGER)]);
            along_channels(&Search { graph: &graph.read_only(), us: id(US).into(), exits, to: id(STRANGER).into() }, 0)
        };
        assert_eq!(ways(&[HUB], &[HUB]), Ok(vec![vec![id(HUB)]]));
        assert_eq!(ways(&[HUB, STRANGER], &[HUB]), Ok(vec![vec![id(HUB)]]));
        assert_eq!(ways(&[HUB, STRANGER], &[HUB, STRANGER]), Ok(vec![]));
    }
}
