//! What the pathfinder knows about one payment, and how long that payment waits for a route.
//!
//! A channel may be full only for a moment, and a node may only be restarting. So a payment tries full channels again
//! for six seconds, and waits until an outage is 30 seconds old. If it has more than a minute, it tries full channels
//! for a quarter of its time, and waits to the end for an offline node.

use std::time::Duration;

use lightning::{routing::router::Path, types::payment::PaymentHash};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    FastMap, Obstacle,
    failure::Failure,
    map::{Link, Policy, Tag},
    probe_round::ProbeRound,
};

/// Of the stored form of a [`Payment`].
pub const VERSION: u8 = 1;
/// The price of risk for a first attempt.
const RISK_PRICE_MSAT: f64 = 2000.0;
const RISK_PRICE_SHARE: f64 = 0.00005;
/// How often a payment returns to channels that had too little money or no free slot, even if its rounds are slow.
const EXTRA_ROUNDS: u32 = 2;
/// A payment that has failed for this long has met more than a busy moment.
const BUSY_MOMENT: Duration = Duration::from_secs(6);
const LONG_DEADLINE: Duration = Duration::from_secs(60);
/// So many peers of a node must report it offline.
const WITNESSES: usize = 3;
/// After this many failures, each further one widens the margin below a refused amount.
const EXACT_FAILURES: u32 = 10;
const MARGIN_PER_FAILURE: f64 = 0.02;
/// After this many failed HTLCs, a payment only burdens the network.
pub const MAX_FAILURES: u32 = 250;

/// A payment's place between its start and its deadline.
#[derive(Clone, Copy, Default)]
pub struct Time {
    pub age: Duration,
    pub left: Duration,
}

impl Time {
    /// Whether the payer wants to wait even for a node that has been offline for long.
    pub fn is_patient(self) -> bool {
        self.age + self.left > LONG_DEADLINE
    }

    /// The age up to which it returns to a channel that has refused it. Such a failure does not say whether the channel
    /// is full for a moment, or lacks the money for good.
    fn busy_until(self) -> Duration {
        if self.is_patient() { (self.age + self.left) / 4 } else { BUSY_MOMENT }
    }
}

/// If you change the stored fields, raise [`VERSION`].
#[derive(Default, Serialize, Deserialize)]
pub struct Payment {
    /// The serial number of the last failure before this round. `None` between rounds.
    pub round: Option<u64>,
    #[serde(skip)]
    pub attempts: Vec<Attempt>,
    /// Stored payments have this field under its former name.
    #[serde(rename = "rehearsal")]
    pub probe_round: ProbeRound,
    /// No other payment uses them, or a hop could recognise the payer by a policy that only they know (BOLT 4).
    pub policies: FastMap<Link, Vec<Policy>>,
    /// Ruled out for this round, by failures that the payee may have caused.
    pub barred: Vec<Link>,
    /// Our own channels that took no HTLC in this round.
    #[serde(skip)]
    pub barred_first: Vec<u64>,
    /// The length of the shortest path whose onion was too large.
    pub too_many_hops: Option<u8>,
    /// The channels that it has learnt about.
    pub tried: Vec<Link>,
    pub routes: u32,
    pub failures: u32,
    /// Whether the payee has given up waiting for the missing parts.
    pub was_incomplete: bool,
    #[serde(skip)]
    pub obstacle: Option<Obstacle>,
    /// Whether a channel had the money for its last search, but too many HTLCs in flight.
    #[serde(skip)]
    pub lacks_room: bool,
    #[serde(skip)]
    pub used_s: u64,
    #[serde(skip)]
    time: Time,
    /// The public channels whose far end was reported offline, and has not been reached since.
    silent: Vec<Link>,
    pauses: u32,
    /// The age at which the next round begins.
    resumes: Option<Duration>,
}

pub struct Attempt {
    pub hash: PaymentHash,
    pub path: Path,
    /// `None` if an earlier leader has sent it.
    pub session_key: Option<Zeroizing<[u8; 32]>>,
    pub failure: Option<Failure>,
    pub is_probe: bool,
}

impl Payment {
    /// The HTLCs that the payee could claim, until LDK reports their end.
    pub fn parts(&self) -> impl Iterator<Item = &Path> {
        self.attempts.iter().filter(|attempt| !attempt.is_probe).map(|attempt| &attempt.path)
    }

    /// Rises with each route, so a payment tries cheap routes before safe ones. Slow hops raise it too.
    pub fn risk_price_msat(&self, amount_msat: u64) -> f64 {
        let tries = f64::from(self.routes).max(self.time.age.as_secs_f64() / 2.0);
        (1.0 + tries).powi(2).min(200.0) * (RISK_PRICE_MSAT + RISK_PRICE_SHARE * amount_msat as f64)
    }

    /// Notes that the far end of a channel is offline. Returns whether enough of its peers say so to spare the others.
    pub fn is_confirmed_offline(&mut self, link: Link) -> bool {
        self.silent.retain(|other| (other.from, other.to) != (link.from, link.to));
        self.silent.push(link);
        self.silent.iter().filter(|other| other.to == link.to).count() >= WITNESSES
    }

    pub fn reached(&mut self, node: Tag) {
        self.silent.retain(|link| link.to != node);
    }

    /// The least amount that a channel counts as refusing. Nearly the same amount is not worth another attempt, and ever
    /// less so, or a dead end would take minutes. In the end, the balance counts as halfway between the two amounts.
    pub fn too_much_msat(&self, carried_msat: u64, refused_msat: u64) -> u64 {
        let margin = (f64::from(self.failures.saturating_sub(EXACT_FAILURES)) * MARGIN_PER_FAILURE).min(0.5);
        let unknown_msat = refused_msat.checked_sub(carried_msat).unwrap_or(refused_msat);
        refused_msat - ((unknown_msat as f64 * margin) as u64).max(refused_msat / 100)
    }

    /// The channels whose balance a new round does not measure again, if they have carried a part of it.
    pub fn measured(&self) -> &[Link] {
        if self.time.is_patient() || !self.probe_round.has_begun { &[] } else { &self.tried }
    }

    pub fn advance(&mut self, time: Time) {
        self.time = time;
        if self.resumes.is_some_and(|resumes| resumes <= time.age) {
            self.end_round();
        }
    }

    /// After a search without a route: how long to wait for the next round. `None` at a dead end, or near the deadline.
    pub fn pause(&mut self, obstacle: Obstacle) -> Option<Duration> {
        let Time { age, left } = self.time;
        let busy_until = self.time.busy_until();
        let may_be_busy = self.resumes.is_some() || age < BUSY_MOMENT || self.time.is_patient();
        let may_help = match obstacle {
            _ if self.failures >= MAX_FAILURES => false,
            // The payment cannot end before those are back.
            _ if !self.attempts.is_empty() && (!self.was_incomplete || self.time.is_patient()) => true,
            // The payee is online, and a long search has found too little. One more channel rarely changes that.
            Obstacle::Offline { .. }
                if !may_be_busy && !self.probe_round.proven.is_empty() && self.failures > 3 * EXACT_FAILURES =>
            {
                false
            }
            Obstacle::Offline { is_recent } => is_recent || self.time.is_patient(),
            _ => self.failures > 0 && may_be_busy && (self.pauses < EXTRA_ROUNDS || age < busy_until),
        };
        let next = age + Duration::from_secs((self.pauses + 1).isqrt().into());
        let resumes = self.resumes.get_or_insert(if age < busy_until { next.min(busy_until) } else { next });
        let pause = Some(resumes.saturating_sub(age)).filter(|pause| may_help && *pause < left);
        if pause.is_none() {
            self.end_round();
        }
        pause
    }

    fn end_round(&mut self) {
        (self.round, self.resumes) = (None, None);
        self.pauses += u32::from(self.failures > 0);
        self.barred.clear();
        self.barred_first.clear();
        // Only a patient payer risks parts below a reported maximum.
        if !self.time.is_patient() {
            self.policies.retain(|_, known| known.iter().all(|it| it.max_msat == u64::MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which a payment tries a channel that always refuses it.
    fn attempts(deadline_s: u64) -> Vec<u64> {
        let (mut payment, mut age, mut all) = (Payment::default(), Duration::ZERO, Vec::new());
        loop {
            all.push(age.as_secs());
            payment.advance(Time { age, left: Duration::from_secs(deadline_s) - age });
            payment.failures += 1;
            let Some(pause) = payment.pause(Obstacle::Liquidity) else { return all };
            age += pause;
        }
    }

    #[test]
    fn p9_a_payment_outlasts_a_busy_channel_and_gives_up_at_a_dead_end() {
        assert_eq!(attempts(40), [0, 1, 2, 3, 5, 6]);
        assert_eq!(attempts(3), [0, 1, 2]);
        assert_eq!(attempts(200).last(), Some(&50));
    }
}
