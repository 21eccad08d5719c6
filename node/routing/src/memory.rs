//! Remembers how payments and probes have fared, and estimates from that whether a channel can carry an amount.

use std::{cmp::Reverse, collections::BTreeSet, hash::Hash};

use lightning::routing::router::Path;
use secp256k1::PublicKey;
use serde::{Deserialize, Serialize};

use crate::{
    FastMap,
    map::{Link, Tag},
};

/// An observation counts half after this time.
const HALF_LIFE_S: f64 = 3600.0;
const FORGET_AFTER_S: u64 = 7 * 24 * 3600;
/// Two failures within this time belong to one outage.
const SAME_OUTAGE_S: u64 = 300;
const SAME_MOMENT_S: u64 = 5;
/// Keeps the stored form below half a megabyte, so that the leader can store it often.
const MAX_ENTRIES: usize = 5000;
const MAX_PAYEES: usize = 500;
const PROBED_PAYEES: usize = 20;

/// Times are seconds since the Unix epoch. If you change the fields, store them under another name.
#[derive(Default, Serialize, Deserialize)]
pub struct Memory {
    links: FastMap<Link, Channel>,
    nodes: FastMap<Tag, Node>,
    payees: FastMap<Vec<u8>, Payee>,
    /// Counts the failures. Unlike the clock, it says for certain which of them belong to a round.
    pub(crate) serial: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Excerpt {
    links: Vec<(Link, Channel)>,
    nodes: Vec<(Tag, Node)>,
    serial: u64,
}

/// The point of view of one search.
#[derive(Clone, Copy)]
pub struct Moment {
    pub now_s: u64,
    /// The serial number of the last failure before the round.
    pub round: u64,
    /// Assumes that the outages which began at this time or later will end.
    pub outages_end_from_s: u64,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Channel {
    carried_msat: u64,
    carried_s: u64,
    refused: Option<(u64, Seen)>,
    outage: Option<Outage>,
    used_s: u64,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Node {
    /// Failures at its channels since it last forwarded an HTLC.
    strikes: f64,
    outage: Option<Outage>,
    used_s: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Seen {
    at_s: u64,
    serial: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Outage {
    /// `None` if waiting does not help.
    since_s: Option<u64>,
    seen: Seen,
}

#[derive(Default, Serialize, Deserialize)]
struct Payee {
    payments: u64,
    amount_msat: u64,
    paid_s: u64,
    probed_s: u64,
}

impl Memory {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).unwrap_or_default()
    }

    /// Forgets all observations of channels and nodes.
    pub fn reset(&mut self) {
        self.links.clear();
        self.nodes.clear();
    }

    /// The frequent payee whose turn it is to be probed, and the amount that it usually gets.
    pub fn next_to_probe(&mut self, now_s: u64) -> Option<(PublicKey, u64)> {
        let mut frequent: Vec<_> = self.payees.iter_mut().filter(|(_, payee)| payee.payments > 1).collect();
        frequent.sort_by_key(|(_, payee)| Reverse(payee.payments));
        let (id, payee) = frequent.into_iter().take(PROBED_PAYEES).min_by_key(|(_, payee)| payee.probed_s)?;
        payee.probed_s = now_s;
        Some((PublicKey::from_slice(id).ok()?, payee.amount_msat))
    }

    /// Notes that the payee has claimed an HTLC.
    pub fn settled(&mut self, path: &Path, now_s: u64) {
        for (link, amount_msat) in Link::along(path) {
            self.carried(link, amount_msat, now_s);
            let channel = self.channel(link, now_s);
            channel.carried_msat -= amount_msat;
            // It is a forecast now, and belongs to no round.
            channel.refused = channel.refused.map(|(msat, seen)| (msat - amount_msat, Seen { serial: 0, ..seen }));
            if let Some(back) = self.links.get_mut(&Link { from: link.to, to: link.from, ..link }) {
                back.refused = None;
            }
        }
        // A private payee is probed as far as its provider.
        if let Some(hop) = path.hops.iter().skip(1).rfind(|hop| hop.maybe_announced_channel) {
            let payee = self.payees.entry(hop.pubkey.serialize().into()).or_default();
            (payee.payments, payee.paid_s) = (payee.payments + 1, now_s);
            payee.amount_msat = path.final_value_msat().max(payee.amount_msat / 4 * 3);
        }
    }

    /// All that is known about these channels and their nodes.
    pub(crate) fn excerpt(&self, links: &[Link]) -> Excerpt {
        let nodes: BTreeSet<_> = links.iter().flat_map(|link| [link.from, link.to]).collect();
        Excerpt {
            links: links.iter().filter_map(|link| Some((*link, *self.links.get(link)?))).collect(),
            nodes: nodes.into_iter().filter_map(|node| Some((node, *self.nodes.get(&node)?))).collect(),
            serial: self.serial,
        }
    }

    /// Keeps the newer one of two observations.
    pub(crate) fn merge(&mut self, excerpt: Excerpt) {
        self.serial = self.serial.max(excerpt.serial);
        for (link, channel) in excerpt.links {
            if self.links.get(&link).is_none_or(|known| known.used_s <= channel.used_s) {
                self.links.insert(link, channel);
            }
        }
        for (tag, node) in excerpt.nodes {
            if self.nodes.get(&tag).is_none_or(|known| known.used_s <= node.used_s) {
                self.nodes.insert(tag, node);
            }
        }
    }

    /// The probability that the channel carries `amount_msat`, given that it carries `in_flight_msat` already.
    pub(crate) fn chance(&self, link: &Link, capacity: u64, in_flight_msat: u64, amount_msat: u64, at: Moment) -> f64 {
        let known = self.links.get(link);
        let chance = |msat| known.map_or_else(|| prior(msat, capacity), |known| known.chance(msat, capacity, at));
        let all = chance(in_flight_msat.saturating_add(amount_msat));
        let given = if in_flight_msat == 0 || all <= 0.0 { 1.0 } else { chance(in_flight_msat) };
        (all / given).min(1.0) * Outage::chance(known.and_then(|known| known.outage), at)
    }

    /// The probability that the node works.
    pub(crate) fn node_chance(&self, node: Tag, at: Moment) -> f64 {
        self.nodes
            .get(&node)
            .map_or(1.0, |node| Outage::chance(node.outage, at) / (1.0 + node.strikes * weight(node.used_s, at.now_s)))
    }

    pub(crate) fn carried(&mut self, link: Link, amount_msat: u64, now_s: u64) {
        self.nodes.remove(&link.from);
        let channel = self.channel(link, now_s);
        let before_msat = (channel.carried_msat as f64 * weight(channel.carried_s, now_s)) as u64;
        (channel.carried_msat, channel.carried_s) = (before_msat.max(amount_msat), now_s);
        channel.refused.take_if(|(msat, _)| *msat <= amount_msat);
        channel.outage = None;
    }

    pub(crate) fn carried_msat(&self, link: &Link) -> u64 {
        self.links.get(link).map_or(0, |channel| channel.carried_msat)
    }

    /// Returns the serial number before a new round. A channel that has carried less at about the time of its refusal had a free slot, so
    /// that refusal counts in the new round too.
    pub(crate) fn begin_round(&mut self, measured: &[Link]) -> u64 {
        let round = self.serial;
        for link in measured {
            if let Some(Channel { refused: Some((_, seen)), carried_msat: 1.., carried_s, .. }) =
                self.links.get_mut(link)
                && carried_s.abs_diff(seen.at_s) <= SAME_MOMENT_S
            {
                self.serial = round + 1;
                seen.serial = self.serial;
            }
        }
        round
    }

    pub(crate) fn refused(&mut self, link: Link, amount_msat: u64, now_s: u64) {
        let seen = self.see(now_s);
        let channel = self.channel(link, now_s);
        channel.refused = Some((amount_msat, seen));
        if channel.carried_msat >= amount_msat {
            channel.carried_msat = 0;
        }
    }

    pub(crate) fn channel_failed(&mut self, link: Link, may_return: bool, now_s: u64) {
        let seen = self.see(now_s);
        Outage::note(&mut self.channel(link, now_s).outage, may_return, seen);
    }

    /// Counts the failure of a public channel against its nodes.
    pub(crate) fn blame(&mut self, link: Link, is_outage: bool, now_s: u64) {
        self.strike(link.from, 0.2, now_s);
        if is_outage {
            self.strike(link.to, 2.0, now_s);
        }
    }

    pub(crate) fn node_failed(&mut self, node: Tag, may_return: bool, now_s: u64) {
        let seen = self.see(now_s);
        Outage::note(&mut self.strike(node, 1.0, now_s).outage, may_return, seen);
    }

    pub(crate) fn prune(&mut self, now_s: u64) {
        keep_newest(&mut self.links, MAX_ENTRIES, now_s, |channel| channel.used_s);
        keep_newest(&mut self.nodes, MAX_ENTRIES, now_s, |node| node.used_s);
        keep_newest(&mut self.payees, MAX_PAYEES, now_s, |payee| payee.paid_s);
    }

    fn see(&mut self, at_s: u64) -> Seen {
        self.serial += 1;
        Seen { at_s, serial: self.serial }
    }

    fn channel(&mut self, link: Link, now_s: u64) -> &mut Channel {
        let channel = self.links.entry(link).or_default();
        channel.used_s = now_s;
        channel
    }

    fn strike(&mut self, node: Tag, strikes: f64, now_s: u64) -> &mut Node {
        let node = self.nodes.entry(node).or_default();
        (node.strikes, node.used_s) = (node.strikes * weight(node.used_s, now_s) + strikes, now_s);
        node
    }
}

impl Channel {
    fn chance(&self, msat: u64, capacity: u64, at: Moment) -> f64 {
        let (wanted, carried) = (prior(msat, capacity), prior(self.carried_msat.min(msat), capacity));
        let blend = |weight: f64, known: f64, unknown: f64| weight * known + (1.0 - weight) * unknown;
        let without = |excluded: f64| match wanted - excluded {
            ..=0.0 => 0.0,
            left => blend(weight(self.carried_s, at.now_s), left / (carried - excluded), left / (1.0 - excluded)),
        };
        match self.refused {
            Some((refused, seen)) => blend(seen.certainty(at), without(prior(refused, capacity)), without(0.0)),
            None => without(0.0),
        }
    }
}

impl Seen {
    fn certainty(self, at: Moment) -> f64 {
        if self.serial > at.round { 1.0 } else { 0.98 * weight(self.at_s, at.now_s) }
    }
}

impl Outage {
    fn note(outage: &mut Option<Self>, may_return: bool, seen: Seen) {
        let since_s = outage.filter(|it| seen.at_s < it.seen.at_s + SAME_OUTAGE_S).and_then(|it| it.since_s);
        *outage = Some(Self { since_s: may_return.then_some(since_s.unwrap_or(seen.at_s)), seen });
    }

    fn chance(outage: Option<Self>, at: Moment) -> f64 {
        outage.filter(|it| it.since_s < Some(at.outages_end_from_s)).map_or(1.0, |it| 1.0 - it.seen.certainty(at))
    }
}

/// The probability that an unknown channel has this much on the near side. Half of all channels are taken to have their
/// money anywhere, and the others close to one end.
fn prior(msat: u64, capacity_msat: u64) -> f64 {
    let share = (msat as f64 / (capacity_msat as f64 + 1.0)).min(1.0);
    0.5 * (1.0 - share) + 0.25 * ((1.0 - share).powi(32) + 1.0 - share.powi(32))
}

fn weight(then_s: u64, now_s: u64) -> f64 {
    1.0 / (1.0 + now_s.saturating_sub(then_s) as f64 / HALF_LIFE_S)
}

fn keep_newest<K: Eq + Hash, V>(map: &mut FastMap<K, V>, most: usize, now_s: u64, time: impl Fn(&V) -> u64) {
    let mut limit_s = now_s.saturating_sub(FORGET_AFTER_S);
    if map.len() > most {
        let mut times: Vec<_> = map.values().map(|value| Reverse(time(value))).collect();
        limit_s = limit_s.max(times.select_nth_unstable(most).1.0);
    }
    map.retain(|_, value| time(value) > limit_s);
}
