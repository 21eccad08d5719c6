//! Finds ways for an onion message along the channels of the graph.
//!
//! LND drops the onion messages of a peer that has no channel with it. So a message leaves through a peer with a channel,
//! and each further hop has a public channel with the one before it. Amounts and fees play no part.
//!
//! Until an invoice arrives, the node repeats its request every ten seconds. Repeats also take a second way, and so
//! does each answer to a further copy of a request. A request or an invoice often needs an onion of 32 kB. By default,
//! LND takes seven of those at once from a peer, and then two a second.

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

        let cost = |from: &NodeId, is_sound| {
            let shared_cost = if avoided.contains(from) { SHARED_COST } else { 0 };
            shared_cost + if is_sound { 1 } else { DOUBTFUL_COST }
        };

        // Any stranger's request causes a search, and one from a single end reads most of the graph. So this one runs from
        // both ends, and continues at the end that has read fewer channels.
        let (mut ours, mut theirs) = (Side::at(self.us), Side::at(self.to));
        let mut best: Option<(u32, NodeId)> = None;
        while let Some(((our_cost, our_node), (their_cost, their_node))) = ours.next().zip(theirs.next()) {
            // Each way that is still unknown has at least one more channel.
            if best.is_some_and(|(least, _)| least <= our_cost + their_cost + 1) {
                break;
            }
            let our_work = ours.work + self.channel_count(&our_node);
            let their_work = theirs.work + self.channel_count(&their_node);
            let meeting = if our_work < their_work {
                ours.work = our_work;
                let hops = self.hops_after(our_node).map(|(after, is_sound)| (after, cost(&our_node, is_sound)));
                ours.advance(hops, &theirs)
            } else {
                theirs.work = their_work;
                let hops = self.hops_before(their_node).map(|(before, is_sound)| (before, cost(&before, is_sound)));
                theirs.advance(hops, &ours)
            };
            best = best.into_iter().chain(meeting).min();
        }

        let (_, meeting) = best.ok_or(NoWay::NoRelays)?;
        let mut hops: Vec<_> = ours.back_from(meeting).collect();
        hops.reverse();
        hops.extend(theirs.back_from(meeting).skip(1));
        hops.retain(|hop| *hop != self.us && *hop != self.to);
        hops.iter().map(|hop| hop.as_pubkey().map_err(|_| NoWay::NoRelays)).collect()
    }

    /// Returns the nodes that can pass a message to `node`, and whether their channel with it is known to work.
    fn hops_before(&self, node: NodeId) -> impl Iterator<Item = (NodeId, bool)> {
        let ours = self.exits.get(&node).map(|is_open| (self.us, *is_open));
        self.neighbours(node).filter(|(other, _)| self.relays(other)).chain(ours)
    }

    /// Returns the nodes to which `node` can pass a message, and whether their channel with it is known to work.
    fn hops_after(&self, node: NodeId) -> Box<dyn Iterator<Item = (NodeId, bool)> + '_> {
        if node == self.us {
            return Box::new(self.exits.iter().map(|(peer, is_open)| (*peer, *is_open)));
        }
        Box::new(self.neighbours(node).filter(|(other, _)| *other == self.to || self.relays(other)))
    }

    /// Returns the other end of each public channel of `node`, unless that is us, and whether the channel is enabled.
    fn neighbours(&self, node: NodeId) -> impl Iterator<Item = (NodeId, bool)> {
        let ids = self.graph.node(&node).into_iter().flat_map(|info| &info.channels);
        let public = ids.filter_map(|id| self.graph.channel(*id)).map(move |channel| {
            let other = if channel.node_one == node { channel.node_two } else { channel.node_one };
            (other, [&channel.one_to_two, &channel.two_to_one].into_iter().flatten().all(|policy| policy.enabled))
        });
        public.filter(|(other, _)| *other != self.us)
    }

    fn channel_count(&self, node: &NodeId) -> usize {
        self.graph.node(node).map_or(0, |info| info.channels.len())
    }

    fn relays(&self, node: &NodeId) -> bool {
        let announced = self.graph.node(node).and_then(|info| info.announcement_info.as_ref());
        self.exits.contains_key(node) || announced.is_some_and(|info| info.features().supports_onion_messages())
    }
}

/// The part of a search that begins at one end of the way.
struct Side {
    /// Each node's cost, and its neighbour towards this end.
    reached: HashMap<NodeId, (u32, Option<NodeId>)>,
    queue: BinaryHeap<Reverse<(u32, NodeId)>>,
    /// How many channels this side has read.
    work: usize,
}

impl Side {
    fn at(end: NodeId) -> Self {
        Self { reached: HashMap::from([(end, (0, None))]), queue: BinaryHeap::from([Reverse((0, end))]), work: 0 }
    }

    /// Returns the cheapest node whose channels are still unread, after its cost.
    fn next(&mut self) -> Option<(u32, NodeId)> {
        loop {
            let Reverse((cost, node)) = *self.queue.peek()?;
            if self.reached.get(&node).is_some_and(|(least, _)| *least == cost) {
                return Some((cost, node));
            }
            self.queue.pop();
        }
    }

    /// Follows the `hops` of the next node. Returns the cost of the cheapest whole way that this finds, and the node at
    /// which it meets the `other` side.
    fn advance(&mut self, hops: impl Iterator<Item = (NodeId, u32)>, other: &Self) -> Option<(u32, NodeId)> {
        let Reverse((base, node)) = self.queue.pop()?;
        let mut meetings = Vec::new();
        for (hop, cost) in hops {
            let cost = base + cost;
            match self.reached.entry(hop) {
                Entry::Occupied(known) if known.get().0 <= cost => continue,
                entry => entry.insert_entry((cost, Some(node))),
            };
            self.queue.push(Reverse((cost, hop)));
            meetings.extend(other.reached.get(&hop).map(|(rest, _)| (cost + rest, hop)));
        }
        meetings.into_iter().min()
    }

    /// Returns the nodes from `node` to this side's end.
    fn back_from(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        std::iter::successors(Some(node), |hop| self.reached.get(hop)?.1)
    }
}
