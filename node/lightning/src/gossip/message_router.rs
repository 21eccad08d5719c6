//! Chooses the blinded paths through which onion messages reach us.
//!
//! LDK's paths begin at the node itself as soon as it has a public channel. Senders connect to the beginning of a path,
//! so if the node announces no address, only its peers can use them. A private node's paths begin at the peer with the most
//! public channels, so a stranger could open a channel to us and take all of them.

use std::{
    cell::Cell,
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bitcoin::secp256k1::{PublicKey, Secp256k1, Signing, Verification};
use holdfast_signer_client::RemoteKeys;
use lightning::{
    blinded_path::{
        IntroductionNode,
        message::{BlindedMessagePath, MessageContext, MessageForwardNode},
    },
    ln::channel_state::ChannelDetails,
    onion_message::messenger::{DefaultMessageRouter, Destination, MessageRouter, OnionMessagePath},
    routing::gossip::{NodeId, NodeInfo},
    sign::ReceiveAuthKey,
};

use crate::ldk::{Graph, Logger};

/// LDK's router. If strangers cannot connect to the node, a path through its oldest peer comes first.
pub struct ReachableRouter {
    graph: Arc<Graph>,
    keys: Arc<RemoteKeys>,
    ldk: DefaultMessageRouter<Arc<Graph>, Logger, Arc<RemoteKeys>>,
    channels: Mutex<OurChannels>,
}

/// What LDK does not tell a router.
#[derive(Default)]
struct OurChannels {
    /// The confirmations of each peer's oldest channel.
    ages: HashMap<PublicKey, u32>,
    /// The peer of each public channel. With a private one here, a stranger's reply path could probe for it.
    peers: HashMap<u64, PublicKey>,
}

impl OurChannels {
    /// Names the path's first node by its id, if it is named by one of our channels. LDK looks only in the graph, which may
    /// lack a new channel after a takeover, just when LDK repeats each request for an invoice for the only time.
    fn resolve(&self, us: &PublicKey, path: BlindedMessagePath) -> BlindedMessagePath {
        let IntroductionNode::DirectedShortChannelId(end, scid) = path.introduction_node() else { return path };
        match self.peers.get(scid) {
            Some(peer) => beginning_at(*end.select_pubkey(us, peer), &path),
            None => path,
        }
    }
}

fn beginning_at(first: PublicKey, path: &BlindedMessagePath) -> BlindedMessagePath {
    BlindedMessagePath::from_blinded_path(first, path.blinding_point(), path.blinded_hops().to_vec())
}

impl ReachableRouter {
    pub fn new(graph: Arc<Graph>, keys: Arc<RemoteKeys>) -> Self {
        Self { ldk: DefaultMessageRouter::new(graph.clone(), keys.clone()), graph, keys, channels: Mutex::default() }
    }

    pub fn learn_channels(&self, channels: &[ChannelDetails]) {
        let mut ours = OurChannels::default();
        for channel in channels {
            let peer = channel.counterparty.node_id;
            let age = ours.ages.entry(peer).or_default();
            *age = channel.confirmations.unwrap_or(0).max(*age);
            ours.peers.extend(channel.short_channel_id.filter(|_| channel.is_announced).map(|scid| (scid, peer)));
        }
        *self.channels() = ours;
    }

    fn channels(&self) -> MutexGuard<'_, OurChannels> {
        // Each change is a single assignment.
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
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
        let to = match to {
            Destination::BlindedPath(path) => Destination::BlindedPath(self.channels().resolve(&sender, path)),
            node @ Destination::Node(_) => node,
        };
        self.ldk.find_path(sender, peers, to)
    }

    fn create_blinded_paths<T: Signing + Verification>(
        &self,
        us: PublicKey,
        key: ReceiveAuthKey,
        context: MessageContext,
        peers: Vec<MessageForwardNode>,
        secp: &Secp256k1<T>,
    ) -> Result<Vec<BlindedMessagePath>, ()> {
        let first = entry(&self.graph, &self.channels().ages, &us, &peers);
        let through_peer = first.map(|node_id| {
            // By node id, so that the path outlasts the channel.
            let hops = [MessageForwardNode { node_id, short_channel_id: None }];
            BlindedMessagePath::new(&hops, us, key, context.clone(), &*self.keys, secp)
        });
        let others = self.ldk.create_blinded_paths(us, key, context, peers, secp).unwrap_or_default();
        let mut others: Vec<_> = others.into_iter().map(|path| self.by_node_id(path)).collect();
        let taken = through_peer.as_ref().map(BlindedMessagePath::introduction_node);
        others.retain(|path| Some(path.introduction_node()) != taken);
        let paths: Vec<_> = through_peer.into_iter().chain(others).collect();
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

    fn id(number: u8) -> PublicKey {
        SecretKey::from_slice(&[number; 32]).unwrap().public_key(&Secp256k1::signing_only())
    }

    /// Each node has a public channel for each time that it is listed.
    fn entry_with(public: &[u8]) -> Option<PublicKey> {
        let graph = Graph::new(Network::Regtest, Arc::new(TracingLogger));
        for (scid, node) in (1..).zip(public) {
            let mut ends = [*node, 99].map(|end| NodeId::from_pubkey(&id(end)));
            ends.sort();
            let features = ChannelFeatures::empty();
            graph.add_channel_from_partial_announcement(scid, None, 0, features, ends[0], ends[1]).unwrap();
        }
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
}
