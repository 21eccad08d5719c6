//! Finds the best path for one amount, with Dijkstra's algorithm from the payee back to us.
//!
//! The cost of a path is its fee, plus a price for the risk that it fails: the negative logarithm of its probability.

use std::{
    cell::Cell,
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
};

use lightning::routing::{gossip::NodeId, router::Path};

use crate::{
    FastMap,
    map::{Edge, Kind, Link, Policy, tag},
    memory::{Memory, Moment},
    view::{Leg, View, Wishes},
};

/// Any hop may be offline or slow.
const HOP_RISK: f64 = 0.1;
/// If a hop keeps the HTLC, each block locks the money for longer.
const BLOCK_RISK: f64 = 0.0001;
/// A payment is raised to at most this multiple to meet a channel's minimum. The difference counts as a fee.
const MAX_RAISE: u64 = 3;
/// Limits the time of a plan, during which the node commits nothing. A unit is one look at an edge.
const MAX_WORK: u64 = 2_000_000;
const CROSSING_WORK: u64 = 6;
const NODE_WORK: u64 = 15;

/// Everything that decides about a route.
#[derive(Clone, Copy)]
pub struct Search<'a> {
    pub view: &'a View<'a>,
    pub memory: &'a Memory,
    pub moment: Moment,
    /// Our HTLCs in the channels of others.
    pub in_flight: &'a FastMap<Link, u64>,
    /// The policies that hops have reported to this payment, the newest last.
    pub policies: &'a FastMap<Link, Vec<Policy>>,
    pub wishes: Option<&'a Wishes>,
    pub barred: &'a [Link],
    /// The parts that a plan begins with, as far as they still fit.
    pub proven: &'a [Path],
    /// The work that all copies of this search have done.
    pub work: &'a Cell<u64>,
    pub avoided: Option<&'a BTreeSet<NodeId>>,
    pub amount_msat: u64,
    pub max_fee_msat: u64,
    pub max_blocks: u32,
    pub max_hops: u8,
    pub max_parts: u8,
    pub ignores_balance: bool,
    /// The fee that is worth paying for a path that is e times as likely.
    pub risk_price_msat: f64,
    /// Multiplies the risk of hops and blocks.
    pub length_weight: f64,
}

/// The way from a node to the payee.
#[derive(Clone, Copy, Default)]
pub struct Way {
    /// The amount that the node must receive.
    pub amount_msat: u64,
    pub blocks: u32,
    pub hops: u8,
    pub risk: f64,
}

/// One HTLC of a payment.
pub struct Part<'a> {
    pub legs: Vec<Leg<'a>>,
    pub amount_msat: u64,
    pub fee_msat: u64,
    pub way: Way,
    pub cost_per_msat: f64,
}

/// The amounts that the other parts of a route put on each link.
pub type Planned = FastMap<Link, u64>;

impl<'a> Search<'a> {
    /// The edges of the best path, from ours on.
    pub fn path(&self, part_msat: u64, planned: &Planned) -> Option<Vec<&'a Edge>> {
        let view = self.view;
        if self.is_exhausted() || (!self.ignores_balance && view.peers.values().all(|most_msat| *most_msat < part_msat))
        {
            return None;
        }
        self.spend(view.node_count() as u64 / 32);
        let mut costs = vec![f64::INFINITY; view.node_count()];
        // Each way that was the best one for a while, with its first edge and the way that continues it.
        let mut ways: Vec<(Way, Option<(&'a Edge, usize)>)> = vec![(self.arrival(part_msat), None)];
        // Positive floats are ordered like their bits.
        let mut queue = BinaryHeap::from([Reverse((0_u64, 0_usize))]);
        costs[view.payee] = 0.0;
        let hop_cost = HOP_RISK * self.length_weight * self.risk_price_msat;
        // A node that is no peer needs one more hop. In a hurry, the search also assumes that this hop is dear, and so
        // accepts a worse path.
        let haste = 1.0 + (5.0 * self.effort() - 1.0).max(0.0).powi(2);
        let rank = |node: usize, cost: f64| match node {
            _ if node == view.payer => cost,
            _ if view.peers.contains_key(&node) => cost + hop_cost,
            _ => (cost + 2.0 * hop_cost) * haste,
        };
        while let Some(Reverse((_, at))) = queue.pop() {
            self.spend(NODE_WORK);
            let (way, first) = ways[at];
            let node = first.map_or(view.payee, |(edge, _)| edge.from);
            if node == view.payer {
                let steps = std::iter::successors(first, |(_, next)| ways[*next].1);
                return Some(steps.map(|(edge, _)| edge).collect());
            }
            if self.is_exhausted() {
                return None;
            }
            if self.cost(way, part_msat) > costs[node] {
                continue;
            }
            let Some(way) = self.enter(node, way) else { continue };
            let least = self.cost(way, part_msat) + hop_cost;
            for edge in view.edges_into(node, way.amount_msat) {
                self.spend(1);
                let to_beat = costs[edge.from].min(costs[view.payer]);
                if least + edge.policy.fee_msat(way.amount_msat).unwrap_or(u64::MAX) as f64 >= to_beat {
                    continue;
                }
                let Some((longer, _)) = self.cross(edge, way, part_msat, planned) else { continue };
                let cost = self.cost(longer, part_msat);
                if cost < to_beat {
                    costs[edge.from] = cost;
                    queue.push(Reverse((rank(edge.from, cost).to_bits(), ways.len())));
                    ways.push((longer, Some((edge, at))));
                }
            }
        }
        None
    }

    /// The part that takes this amount along the edges, unless that breaks a limit.
    pub fn part(&self, edges: &[&'a Edge], amount_msat: u64, planned: &Planned) -> Option<Part<'a>> {
        let (mut way, mut legs) = (self.arrival(amount_msat), Vec::new());
        for edge in edges.iter().rev() {
            let (longer, leg) = self.cross(edge, self.enter(edge.to, way)?, amount_msat, planned)?;
            way = longer;
            legs.insert(0, leg);
        }
        let cost_per_msat = self.cost(way, amount_msat) / amount_msat as f64;
        Some(Part { legs, amount_msat, fee_msat: way.amount_msat - amount_msat, way, cost_per_msat })
    }

    /// The share of the allowed work that is done.
    pub fn effort(&self) -> f64 {
        self.work.get() as f64 / MAX_WORK as f64
    }

    pub fn is_exhausted(&self) -> bool {
        self.work.get() >= MAX_WORK
    }

    /// Allows half of the work again, for searches that need not find the best path.
    pub fn hurry(&self) {
        self.work.set(MAX_WORK / 2);
    }

    fn spend(&self, work: u64) {
        self.work.set(self.work.get() + work);
    }

    /// The probability that the channels and nodes of a part carry it.
    pub fn chance(&self, part: &Part<'a>) -> f64 {
        let edges: Vec<_> = part.legs.iter().map(|leg| leg.edge).collect();
        let alone = Self { length_weight: 0.0, ..*self }.part(&edges, part.amount_msat, &Planned::default());
        alone.map_or(0.0, |part| (-part.way.risk).exp())
    }

    fn arrival(&self, amount_msat: u64) -> Way {
        Way { amount_msat, blocks: self.view.final_cltv_delta, ..Way::default() }
    }

    pub fn cost(&self, way: Way, part_msat: u64) -> f64 {
        (way.amount_msat - part_msat) as f64 + way.risk * self.risk_price_msat
    }

    fn enter(&self, node: usize, way: Way) -> Option<Way> {
        let id = self.view.id(node);
        let chance = self.memory.node_chance(tag(id), self.moment);
        // No route gets around the payee.
        let risk = if node == self.view.payee { way.risk } else { way.risk - chance.ln() };
        (chance > 0.0 && !self.avoided.is_some_and(|avoided| avoided.contains(&id))).then_some(Way { risk, ..way })
    }

    fn cross(&self, edge: &'a Edge, way: Way, part_msat: u64, planned: &Planned) -> Option<(Way, Leg<'a>)> {
        self.spend(CROSSING_WORK);
        let policy = self.policies.get(&edge.link).and_then(|all| all.last()).unwrap_or(&edge.policy);
        let amount_msat = way.amount_msat.max(policy.min_msat);
        // LDK would book a raise for the payee as part of the amount, and allow a retry the whole fee limit on top.
        let raise = if part_msat == self.amount_msat && edge.to != self.view.payee { MAX_RAISE } else { 1 };
        let mut longer = Way {
            amount_msat: amount_msat.checked_add(policy.fee_msat(amount_msat)?)?,
            blocks: way.blocks.checked_add(policy.cltv_delta.into())?,
            hops: way.hops + u8::from(!matches!(edge.kind, Kind::Blinded(_))),
            risk: way.risk + self.length_weight * (HOP_RISK + BLOCK_RISK * f64::from(policy.cltv_delta)),
        };
        if amount_msat > policy.max_msat.min(edge.policy.max_msat).min(way.amount_msat.saturating_mul(raise))
            || longer.amount_msat - part_msat > self.max_fee_msat
            || longer.blocks > self.max_blocks
            || longer.hops + u8::from(edge.from != self.view.payer) > self.max_hops
            || self.wishes.is_some_and(|wishes| !wishes.allow(edge, self.view))
            || self.barred.contains(&edge.link)
        {
            return None;
        }
        let used_msat = planned.get(&edge.link).copied().unwrap_or(0);
        let chance = if let Kind::Ours { .. } = edge.kind {
            f64::from(self.ignores_balance || used_msat.saturating_add(amount_msat) <= edge.capacity_msat)
        } else {
            let used_msat = used_msat + self.in_flight.get(&edge.link).unwrap_or(&0);
            self.memory.chance(&edge.link, edge.capacity_msat, used_msat, amount_msat, self.moment)
        };
        longer.risk -= chance.ln();
        (chance > 0.0).then_some((longer, Leg { edge, amount_msat, cltv_delta: policy.cltv_delta }))
    }
}
