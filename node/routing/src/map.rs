//! A copy of the public graph, laid out for searching.

use std::time::{Duration, Instant};

use lightning::routing::{
    gossip::{NodeId, ReadOnlyNetworkGraph, RoutingFees},
    router::Path,
};
use secp256k1::PublicKey;
use serde::{Deserialize, Serialize};

use crate::FastMap;

/// The main network's copy serves for half a minute, a small network's for a moment.
const LIFE_PER_CHANNEL: Duration = Duration::from_micros(600);

/// Eight bytes of a node's id.
pub type Tag = u64;

pub fn tag(node: impl Into<NodeId>) -> Tag {
    let node = node.into();
    Tag::from_be_bytes(std::array::from_fn(|at| node.as_slice()[at + 1]))
}

/// One direction of a channel. It names both nodes, so that a hint with another channel's id cannot discredit that one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Link {
    pub channel: u64,
    pub from: Tag,
    pub to: Tag,
}

impl Link {
    /// Stands for all the hops of a blinded path.
    pub fn blinded(introduction: Tag, blinding_point: PublicKey) -> Self {
        Self { channel: 0, from: introduction, to: tag(blinding_point) }
    }

    /// The links after our own channel, with the amounts that they carry. Link `n` leaves the node of hop `n`.
    pub fn along(path: &Path) -> Vec<(Self, u64)> {
        let (mut links, mut amount_msat) = (Vec::new(), path.final_value_msat() + path.fee_msat());
        for (at, hop) in path.hops.iter().enumerate() {
            amount_msat -= hop.fee_msat;
            let from = tag(hop.pubkey);
            let link = match (path.hops.get(at + 1), &path.blinded_tail) {
                (Some(next), _) => Self { channel: next.short_channel_id, from, to: tag(next.pubkey) },
                (None, Some(tail)) if tail.hops.len() > 1 => Self::blinded(from, tail.blinding_point),
                _ => break,
            };
            links.push((link, amount_msat));
        }
        links
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    #[serde(with = "Fees")]
    pub fees: RoutingFees,
    pub cltv_delta: u16,
    pub min_msat: u64,
    pub max_msat: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "RoutingFees")]
struct Fees {
    base_msat: u32,
    proportional_millionths: u32,
}

impl Policy {
    pub const FREE: Self = Self {
        fees: RoutingFees { base_msat: 0, proportional_millionths: 0 },
        cltv_delta: 0,
        min_msat: 0,
        max_msat: u64::MAX,
    };

    /// `None` if it overflows.
    pub fn fee_msat(&self, amount_msat: u64) -> Option<u64> {
        let share = amount_msat.checked_mul(self.fees.proportional_millionths.into())? / 1_000_000;
        Some(share + u64::from(self.fees.base_msat))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Ours {
        is_public: bool,
    },
    Public,
    Hinted,
    /// With the number of the payee's path.
    Blinded(u16),
}

pub struct Edge {
    pub link: Link,
    pub from: usize,
    pub to: usize,
    pub kind: Kind,
    pub policy: Policy,
    /// For a channel of ours, the amount that it can send now.
    pub capacity_msat: u64,
}

#[derive(Default)]
pub struct Map {
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) numbers: FastMap<NodeId, usize>,
    /// The edges into each node, the largest first.
    pub(crate) incoming: Vec<Vec<Edge>>,
    expires: Option<Instant>,
}

impl Map {
    pub fn expires_within(&self, time: Duration) -> bool {
        self.expires.is_none_or(|expires| expires <= Instant::now() + time)
    }

    /// Starts its life again. `graph` must not have changed since the copy.
    pub fn renewed(self, graph: &ReadOnlyNetworkGraph<'_>) -> Self {
        Self { expires: Some(Instant::now() + LIFE_PER_CHANNEL.mul_f64(graph.channels().len() as f64)), ..self }
    }

    /// Whether the link, which leads to this node, is public.
    pub(crate) fn has(&self, link: &Link, to: PublicKey) -> bool {
        self.numbers.get(&NodeId::from(to)).is_some_and(|to| self.incoming[*to].iter().any(|edge| edge.link == *link))
    }

    pub fn of(graph: &ReadOnlyNetworkGraph<'_>) -> Self {
        let usable = graph.nodes().unordered_iter().filter(|(_, node)| {
            !node.announcement_info.as_ref().is_some_and(|info| info.features().requires_unknown_bits())
        });
        let mut nodes: Vec<NodeId> = usable.map(|(id, _)| *id).collect();
        // Equal graphs give equal routes.
        nodes.sort_by_cached_key(|id| tag(*id));
        let numbers: FastMap<_, _> = nodes.iter().copied().zip(0..).collect();
        let mut incoming: Vec<Vec<Edge>> = nodes.iter().map(|_| Vec::new()).collect();
        for (&channel, info) in graph.channels().unordered_iter() {
            let (Some(forth), Some(back)) = (&info.one_to_two, &info.two_to_one) else { continue };
            let (Some(&one), Some(&two)) = (numbers.get(&info.node_one), numbers.get(&info.node_two)) else { continue };
            let at_least = forth.htlc_maximum_msat.max(back.htlc_maximum_msat);
            let capacity_msat = info.capacity_sats.map_or(at_least, |sat| sat.saturating_mul(1000));
            for (from, to, update) in [(one, two, forth), (two, one, back)] {
                if update.enabled && !info.features.requires_unknown_bits() {
                    let policy = Policy {
                        fees: update.fees,
                        cltv_delta: update.cltv_expiry_delta,
                        min_msat: update.htlc_minimum_msat,
                        max_msat: update.htlc_maximum_msat,
                    };
                    let link = Link { channel, from: tag(nodes[from]), to: tag(nodes[to]) };
                    incoming[to].push(Edge { link, from, to, kind: Kind::Public, policy, capacity_msat });
                }
            }
        }
        for edges in &mut incoming {
            edges.sort_unstable_by_key(|edge| (!edge.policy.max_msat, edge.link.channel));
            edges.shrink_to_fit();
        }
        Self { nodes, numbers, incoming, expires: None }.renewed(graph)
    }
}
