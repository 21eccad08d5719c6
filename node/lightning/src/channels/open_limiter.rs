//! Limits how often peers open channels with us.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_ops::token_bucket::{Bucket, Rate};

use super::acceptance::{Acceptance, Refusal};

const HOUR: Duration = Duration::from_secs(3600);
/// How many refusals per hour are logged. A request costs a peer nothing, so peers could flood the log.
const LOGGED: Rate = Rate { at_once: 100, within: HOUR };

/// Counts the channels that peers opened in the last hour. A new leader starts from zero.
#[derive(Debug, Default)]
pub struct OpenLimiter {
    all: Option<Bucket>,
    peers: HashMap<PublicKey, Bucket>,
    logged: Option<Bucket>,
}

impl OpenLimiter {
    /// Counts a channel that is about to be accepted from `peer`. If that would exceed a limit for the hour before
    /// `now`, refuses the channel and does not count it.
    pub fn count(&mut self, policy: &Acceptance, peer: PublicKey, now: Instant) -> Result<(), Refusal> {
        let in_all = hourly(policy.max_opens_per_hour);
        let of_peer = hourly(policy.max_opens_per_hour_per_peer);
        self.peers.retain(|_, bucket| !bucket.is_full(of_peer, now));
        let all = self.all.get_or_insert_with(|| Bucket::full(in_all, now));
        let peers = &mut self.peers;
        let peer = peers.entry(peer).or_insert_with(|| Bucket::full(of_peer, now));
        match (all.has(in_all, now), peer.has(of_peer, now)) {
            (_, false) => Err(Refusal::TooOftenByPeer { max: of_peer.at_once }),
            (false, _) => Err(Refusal::TooOften { max: in_all.at_once }),
            (true, true) => {
                all.take(in_all, now);
                peer.take(of_peer, now);
                Ok(())
            }
        }
    }

    /// Counts a refusal, and returns whether to log it.
    pub fn may_log(&mut self, now: Instant) -> bool {
        self.logged.get_or_insert_with(|| Bucket::full(LOGGED, now)).take(LOGGED, now)
    }
}

/// A limit of this many per hour.
fn hourly(at_once: u32) -> Rate {
    Rate { at_once, within: HOUR }
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};

    use super::*;

    fn peer(n: u8) -> PublicKey {
        PublicKey::from_secret_key(&Secp256k1::signing_only(), &SecretKey::from_slice(&[n; 32]).unwrap())
    }

    /// How many of `requests` simultaneous requests are accepted.
    fn accepted(limiter: &mut OpenLimiter, policy: &Acceptance, n: u8, requests: usize, now: Instant) -> usize {
        (0..requests).filter(|_| limiter.count(policy, peer(n), now).is_ok()).count()
    }

    #[test]
    fn channels_per_hour_are_limited_for_each_peer_and_in_total() {
        let policy = Acceptance::default();
        let (mut limiter, start) = (OpenLimiter::default(), Instant::now());
        assert_eq!(accepted(&mut limiter, &policy, 1, 100, start), 10);
        assert_eq!(limiter.count(&policy, peer(1), start), Err(Refusal::TooOftenByPeer { max: 10 }));
        let others: usize = (2..40).map(|n| accepted(&mut limiter, &policy, n, 7, start)).sum();
        assert_eq!(others, 50);
        assert_eq!(limiter.count(&policy, peer(99), start), Err(Refusal::TooOften { max: 60 }));

        // After a tenth of an hour, one more from the first peer is accepted, and six in all.
        let later = start + HOUR / 10;
        assert_eq!(accepted(&mut limiter, &policy, 1, 100, later), 1);
        assert_eq!(accepted(&mut limiter, &policy, 99, 100, later), 5);
        // After a long pause, no more are accepted at once than in the first hour.
        assert_eq!(accepted(&mut limiter, &policy, 1, 100, start + HOUR * 100), 10);
    }

    #[test]
    fn endless_refusals_do_not_flood_the_log() {
        let (mut limiter, start) = (OpenLimiter::default(), Instant::now());
        assert_eq!((0..10_000).filter(|_| limiter.may_log(start)).count(), LOGGED.at_once as usize);
        assert_eq!((0..10_000).filter(|_| limiter.may_log(start + HOUR / 10)).count(), LOGGED.at_once as usize / 10);
    }

    #[test]
    fn idle_peers_take_no_memory_and_zero_allows_none() {
        let policy = Acceptance { max_opens_per_hour: 1_000_000, ..Acceptance::default() };
        let (mut limiter, start) = (OpenLimiter::default(), Instant::now());
        (1..=200).for_each(|n| assert!(limiter.count(&policy, peer(n), start).is_ok()));
        assert_eq!(limiter.peers.len(), 200);
        assert!(limiter.count(&policy, peer(1), start + HOUR).is_ok());
        assert_eq!(limiter.peers.len(), 1);

        let none = Acceptance { max_opens_per_hour: 0, ..Acceptance::default() };
        assert_eq!(OpenLimiter::default().count(&none, peer(1), start), Err(Refusal::TooOften { max: 0 }));
    }
}
