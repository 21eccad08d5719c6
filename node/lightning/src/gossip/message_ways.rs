//! Finds ways for an onion message along the channels of the graph.
//!
//! LND drops the onion messages of a peer that has no channel with it. So a message leaves through a peer with a channel,
//! and each further hop has a public channel with the one before it. Amounts and fees play no part.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap, hash_map::Entry},
    fmt,
};

use bitcoin::secp256k1::PublicKey;
use lightning::routing::gossip::{NodeId, ReadOnlyNetworkGraph};

/// The cost of a channel that is disabled or not yet open, where any other costs 1. Its ends may not be connected.
const DOUBTFUL_COST: u32 = 8;
/// What a detour pays for each node that it shares with the first way.
const SHARED_COST: u32 = 64;

/// A search for the hops between us and another node.
pub struct Search<'a> {
    pub graph: &'a ReadOnlyNetworkGraph<'a>,
    pub us: NodeId,
    /// Our connected peers that have a channel and forward onion messages, and whether that channel is open.
    pub exits: HashMap<NodeId, bool>,
    pub to: NodeId,
}

/// Why no way leads along channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoWay {
    NoExit,
    UnknownNode,
    NoRelays,
}

impl fmt::Display for NoWay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoExit => "no connected peer with a channel forwards onion messages",
            Self::UnknownNode => "the graph does not have the node",
            Self::NoRelays => "each way in the graph has a node that does not announce onion messages",
        })
    }
}

impl Search<'_> {
    /// Returns the cheapest way that shares the fewest nodes with `avoided`. It begins at our peer, and ends before `to`.
    pub fn way(&self, avoided: &[PublicKey]) -> Result<Vec<PublicKey>, NoWay> {
        if self.exits.is_empty() {
            return Err(NoWay::NoExit);
        }
        self.graph.node(&self.to).ok_or(NoWay::UnknownNode)?;
        let avoided: Vec<_> = avoided.iter().map(NodeId::from_pubkey).collect();

        // The search runs backwards, so it ends at once if few channels lead to the node. It notes each node's cost and
        // next hop.
        let mut reached = HashMap::from([(self.to, (0, self.to))]);
        let mut queue = BinaryHeap::from([Reverse((0, self.to))]);
        while let Some(Reverse((cost, node))) = queue.pop() {
            if node == self.us {
                let hops = std::iter::successors(Some(node), |hop| reached.get(hop).map(|(_, next)| *next));
                let hops = hops.skip(1).take_while(|hop| *hop != self.to);
                return hops.map(|hop| hop.as_pubkey().map_err(|_| NoWay::NoRelays)).collect();
            }
            if reached.get(&node).is_some_and(|(least, _)| *least < cost) {
                continue;
            }
            for (before, is_sound) in self.hops_before(node) {
                let shared_cost = if avoided.contains(&before) { SHARED_COST } else { 0 };
                let cost = cost + shared_cost + if is_sound { 1 } else { DOUBTFUL_COST };
                match reached.entry(before) {
                    Entry::Occupied(known) if known.get().0 <= cost => continue,
                    entry => entry.insert_entry((cost, node)),
                };
                queue.push(Reverse((cost, before)));
            }
        }
        Err(NoWay::NoRelays)
    }

    /// Returns the nodes that can pass a message to `node`, and whether their channel with it is known to work.
    fn hops_before(&self, node: NodeId) -> impl Iterator<Item = (NodeId, bool)> {
        let ids = self.graph.node(&node).into_iter().flat_map(|info| &info.channels);
        let public = ids.filter_map(|id| self.graph.channel(*id)).map(move |channel| {
            let other = if channel.node_one == node { channel.node_two } else { channel.node_one };
            (other, [&channel.one_to_two, &channel.two_to_one].into_iter().flatten().all(|policy| policy.enabled))
        });
        let ours = self.exits.get(&node).map(|is_open| (self.us, *is_open));
        public.filter(|(other, _)| *other != self.us && self.relays(other)).chain(ours)
    }

    fn relays(&self, node: &NodeId) -> bool {
        let announced = self.graph.node(node).and_then(|info| info.announcement_info.as_ref());
        self.exits.contains_key(node) || announced.is_some_and(|info| info.features().supports_onion_messages())
    }
}
