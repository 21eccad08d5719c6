//! Limits how many onion messages from peers are decrypted. Each costs the signer two ECDHs, and every connected peer
//! may send them. Those beyond the limit are dropped, as BOLT 4 allows. Peers without a channel share one allowance, so
//! they cannot use up the other peers' allowances.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_ops::token_bucket::{Bucket, Rate};
use parking_lot::{Mutex, MutexGuard};

/// For a peer with a channel: fifty a second. All our customers may be behind it, and each needs one or two messages to pay
/// an offer.
const OF_PEER: Rate = Rate { at_once: 500, within: Duration::from_secs(10) };
/// For a peer without a channel: five a second.
const OF_STRANGER: Rate = Rate { at_once: 20, within: Duration::from_secs(4) };
/// For all peers without a channel together: fifty a second. That takes a tenth of the time of an HSM that needs a
/// millisecond for an ECDH.
const OF_STRANGERS: Rate = Rate { at_once: 100, within: Duration::from_secs(2) };
/// The shortest time between two log lines about dropped messages.
const LOG_EVERY: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct OnionLimiter {
    taken: Mutex<Taken>,
}

/// How much of each allowance is used. A peer's use is forgotten when it disconnects, because reconnecting costs more
/// than a message.
#[derive(Default)]
struct Taken {
    /// By peer, and by whether it had a channel then.
    peers: HashMap<(PublicKey, bool), Bucket>,
    strangers: Option<Bucket>,
    dropped: u64,
    logged: Option<Instant>,
}

impl Taken {
    /// Counts a message of `peer`. Returns false if it exceeds a limit.
    fn take(&mut self, peer: PublicKey, has_channel: bool, now: Instant) -> bool {
        let rate = if has_channel { OF_PEER } else { OF_STRANGER };
        let own = self.peers.entry((peer, has_channel)).or_insert_with(|| Bucket::full(rate, now));
        let shared = self.strangers.get_or_insert_with(|| Bucket::full(OF_STRANGERS, now));
        own.take(rate, now) && (has_channel || shared.take(OF_STRANGERS, now))
    }

    /// Counts a dropped message. When it is time to log them, returns how many there were.
    fn dropped(&mut self, now: Instant) -> Option<u64> {
        self.dropped += 1;
        if self.logged.is_some_and(|at| now.saturating_duration_since(at) < LOG_EVERY) {
            return None;
        }
        self.logged = Some(now);
        Some(std::mem::take(&mut self.dropped))
    }
}

impl OnionLimiter {
    /// Call this when a peer disconnects.
    pub fn forget(&self, peer: &PublicKey) {
        for has_channel in [false, true] {
            self.taken().peers.remove(&(*peer, has_channel));
        }
    }

    /// Counts a message of `peer`. Returns false if it exceeds a limit.
    pub(crate) fn may_open(&self, peer: PublicKey, has_channel: bool) -> bool {
        let now = Instant::now();
        if self.taken().take(peer, has_channel, now) {
            return true;
        }
        if let Some(dropped) = self.taken().dropped(now) {
            tracing::info!(dropped, last = %peer, "dropped onion messages: peers sent too many");
        }
        false
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock()
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};

    use super::*;

    fn peer(n: u8) -> PublicKey {
        PublicKey::from_secret_key(&Secp256k1::signing_only(), &SecretKey::from_slice(&[n; 32]).unwrap())
    }

    #[test]
    fn few_messages_of_a_flood_from_one_peer_are_opened() {
        let (limiter, sender) = (OnionLimiter::default(), peer(1));
        assert!((0..OF_STRANGER.at_once).all(|_| limiter.may_open(sender, false)));
        let opened = (0..10_000).filter(|_| limiter.may_open(sender, false)).count();
        assert!(opened < 1000, "{opened}");
        limiter.forget(&sender);
        assert!(limiter.taken.lock().peers.is_empty());
    }

    #[test]
    fn strangers_share_one_allowance_and_those_with_a_channel_have_their_own() {
        let (mut taken, start) = (Taken::default(), Instant::now());
        let mut opened = |n: u8, is_stranger: bool, now| {
            let sender = peer(n);
            (0..1000).filter(|_| taken.take(sender, !is_stranger, now)).count() as u32
        };
        let strangers: u32 = (1..=50).map(|n| opened(n, true, start)).sum();
        assert_eq!(strangers, OF_STRANGERS.at_once);
        assert_eq!(opened(100, false, start), OF_PEER.at_once);
        // Later, there is room for new strangers, and for those that were too fast.
        let later = start + Duration::from_secs(1);
        assert_eq!(opened(51, true, later), OF_STRANGER.at_once);
        assert_eq!(opened(1, true, later), OF_STRANGER.at_once / 4);
        assert_eq!(opened(100, false, later), OF_PEER.at_once / 10);
        assert_eq!(opened(100, false, start + Duration::from_secs(3600)), OF_PEER.at_once);
    }

    #[test]
    fn dropped_messages_are_logged_once_a_minute() {
        let (mut taken, start) = (Taken::default(), Instant::now());
        assert_eq!(taken.dropped(start), Some(1));
        assert_eq!((taken.dropped(start), taken.dropped(start)), (None, None));
        assert_eq!(taken.dropped(start + LOG_EVERY), Some(3));
    }
}
