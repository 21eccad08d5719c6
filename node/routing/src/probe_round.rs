//! Tries the parts of a split payment with probes first.
//!
//! If some real parts arrive and the rest finds no route, the payee holds them for a minute or more, and nobody can call
//! them back. It returns probes at once.

use std::time::Duration;

use lightning::routing::router::{Path, Payee};
use serde::{Deserialize, Serialize};

use crate::{Query, Time, map::Link};

/// If a hop holds a probe for longer, the payment goes on without it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default, Serialize, Deserialize)]
pub struct ProbeRound {
    /// The parts whose probes have arrived.
    #[serde(with = "crate::stored")]
    pub proven: Vec<Path>,
    /// The probes that have not ended.
    #[serde(with = "crate::stored")]
    pub open: Vec<Path>,
    /// The part of each of those.
    #[serde(with = "crate::stored")]
    unproven: Vec<Path>,
    /// The age of the payment when this leader began to wait for them.
    #[serde(skip)]
    since: Option<Duration>,
    pub has_begun: bool,
    is_given_up: bool,
}

impl ProbeRound {
    /// The probes that must arrive before the parts may leave.
    pub fn probes(&mut self, parts: &[Path], query: &Query<'_>, time: Time) -> Vec<Path> {
        let mut proven = std::mem::take(&mut self.proven);
        // Inside a blinded path, success and failure look the same.
        let Payee::Clear { node_id, route_hints, .. } = &query.params.payment_params.payee else { return Vec::new() };
        // Once probes have failed, real parts at the last moment would most likely get stuck.
        let is_late = time.left.is_zero() || (!self.has_begun && time.left < PROBE_TIMEOUT);
        if parts.len() < 2 || *node_id == query.payer || self.is_given_up || is_late {
            return Vec::new();
        }
        // A provider may open the payee's only channel on demand, for the invoice's hash alone.
        let probe = |part: &Path| if route_hints.len() == 1 { public_part(part.clone()) } else { Some(part.clone()) };
        let links = |part: &Path| probe(part).iter().flat_map(Link::along).map(|(link, _)| link).collect::<Vec<_>>();
        let mut doubtful = Vec::new();
        for part in parts {
            match proven.iter().position(|other| Link::along(other) == Link::along(part)) {
                Some(at) => drop(proven.swap_remove(at)),
                None => doubtful.extend(links(part)),
            }
        }
        if doubtful.is_empty() {
            return Vec::new();
        }
        for part in parts {
            // Parts that share a channel must fit into it together.
            match probe(part).filter(|_| links(part).iter().any(|link| doubtful.contains(link))) {
                Some(probe) => {
                    self.open.push(probe);
                    self.unproven.push(part.clone());
                }
                None => self.proven.push(part.clone()),
            }
        }
        (self.since, self.has_begun) = (Some(time.age), true);
        self.open.clone()
    }

    /// The amount that the proven parts put on a link.
    pub fn proven_msat(&self, link: &Link) -> u64 {
        self.proven.iter().flat_map(Link::along).filter(|(other, _)| other == link).map(|(_, msat)| msat).sum()
    }

    pub fn awaits(&self, probe: &Path) -> bool {
        self.open.contains(probe)
    }

    pub fn ended(&mut self, probe: &Path, has_arrived: bool) {
        if let Some(at) = self.open.iter().position(|other| other == probe) {
            self.open.remove(at);
            let part = self.unproven.remove(at);
            self.proven.extend(has_arrived.then_some(part));
        }
    }

    /// How much longer to wait for the probes.
    pub fn wait(&mut self, time: Time) -> Option<Duration> {
        self.open.first()?;
        let wait = (*self.since.get_or_insert(time.age) + PROBE_TIMEOUT).saturating_sub(time.age).min(time.left);
        if wait.is_zero() {
            self.give_up();
            return None;
        }
        Some(wait)
    }

    /// Asks for no further probes.
    pub fn distrust(&mut self) {
        self.is_given_up = true;
    }

    /// Does not wait for the open ones either.
    pub fn give_up(&mut self) {
        self.distrust();
        self.forget_probes();
    }

    pub fn forget_probes(&mut self) {
        self.open.clear();
        self.unproven.clear();
    }
}

/// The part of a path that a probe can test. The peer behind a private channel could tell a probe from a payment, and a path
/// that ends at our own peer only uses our channel, whose balance we know.
pub fn public_part(mut path: Path) -> Option<Path> {
    // Inside a blinded path, success and failure look the same.
    if let Some(tail) = path.blinded_tail.take() {
        path.hops.last_mut()?.fee_msat += tail.final_value_msat;
    }
    while path.hops.last().is_some_and(|hop| !hop.maybe_announced_channel) {
        let value = path.final_value_msat();
        path.hops.pop();
        if let Some(last) = path.hops.last_mut() {
            last.fee_msat += value;
        }
    }
    (path.hops.len() >= 2).then_some(path)
}
