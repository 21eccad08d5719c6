//! Limits the forwards that one peer can send into crowded channels without settling them.
//!
//! A channel's monitor keeps a list of the HTLCs in every past state. So a forward beside 45 held ones adds 4 kB for as
//! long as the channel lives, and costs its sender nothing if it fails. Each peer therefore has an allowance of such
//! forwards, which time and settled forwards refill. A forward counts when it leaves, because its sender chooses how full
//! the channel is when it fails.
//!
//! Forwards into other channels add little, and are never limited. Otherwise, anybody could stop all forwards of an
//! honest peer by probing through it.

use std::{collections::BTreeMap, time::Duration};

use bitcoin::secp256k1::PublicKey;
use lightning::ln::channel_state::ChannelDetails;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// A channel is crowded while it has at least this many HTLCs, in both directions together.
const CROWDED: usize = 10;
/// The allowance exceeds the slots of any channel, so that a burst which settles later does not use it up.
const ALLOWANCE: u32 = 500;
/// The allowance regains one forward in this time.
const REFILL_INTERVAL: Duration = Duration::from_secs(180);
/// A settled forward makes up for this many, because honest payers often try several routes.
const REFILL_WHEN_SETTLED: u32 = 20;

/// The sending peer and the next one. If the sender alone counted, any next peer could use up its forwards to all others.
pub type Pair = (PublicKey, PublicKey);

/// The time at which each pair's allowance is full again. A new leader begins with full ones.
#[derive(Default)]
pub struct FailureLimit(Mutex<BTreeMap<Pair, Instant>>);

impl FailureLimit {
    /// Whether the peer may send another forward into a crowded channel.
    pub(super) fn allows(&self, pair: &Pair) -> bool {
        self.lock().get(pair).is_none_or(|full_at| *full_at <= Instant::now() + REFILL_INTERVAL * (ALLOWANCE - 1))
    }

    /// Counts a forward into a crowded channel. Those that were allowed together can overdraw the allowance.
    pub(super) fn charge(&self, pair: Pair) {
        let now = Instant::now();
        let mut pairs = self.lock();
        pairs.retain(|_, full_at| *full_at > now);
        *pairs.entry(pair).or_insert(now) += REFILL_INTERVAL;
    }

    /// Refills the allowance of a peer whose forward has settled.
    pub fn settled(&self, pair: &Pair) {
        if let Some(full_at) = self.lock().get_mut(pair) {
            *full_at = full_at.checked_sub(REFILL_INTERVAL * REFILL_WHEN_SETTLED).unwrap_or_else(Instant::now);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Pair, Instant>> {
        self.0.lock()
    }
}

/// The number of HTLCs in each peer's fullest channel. LDK may forward over any channel with the next peer.
pub(super) struct HtlcCounts(BTreeMap<PublicKey, usize>);

impl HtlcCounts {
    pub fn of<'a>(channels: impl Iterator<Item = &'a ChannelDetails>) -> Self {
        let mut peers = BTreeMap::new();
        for channel in channels {
            let htlcs = channel.pending_inbound_htlcs.len() + channel.pending_outbound_htlcs.len();
            if htlcs > 0 {
                let most = peers.entry(channel.counterparty.node_id).or_insert(htlcs);
                *most = htlcs.max(*most);
            }
        }
        Self(peers)
    }

    pub fn is_crowded(&self, peer: &PublicKey) -> bool {
        self.0.get(peer).is_some_and(|htlcs| *htlcs >= CROWDED)
    }

    /// Counts a forward that is about to go to this peer.
    pub fn add(&mut self, peer: PublicKey) {
        *self.0.entry(peer).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::bolt8::Keypair;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn time_and_settled_forwards_refill_only_their_peers_allowance_and_never_beyond_full() {
        let limit = FailureLimit::default();
        let sender = Keypair::random().public;
        let [peer, other] = [(); 2].map(|()| (sender, Keypair::random().public));
        let use_up = |peer| (0..10_000).take_while(|_| limit.allows(&peer)).inspect(|_| limit.charge(peer)).count();
        assert_eq!([peer, other].map(use_up), [500, 500]);
        limit.settled(&peer);
        assert_eq!([peer, other].map(use_up), [20, 0]);
        advance(Duration::from_secs(3600)).await;
        assert_eq!(use_up(peer), 20);
        (0..100).for_each(|_| limit.settled(&peer));
        assert_eq!(use_up(peer), 500);
        advance(Duration::from_secs(7 * 24 * 3600)).await;
        assert_eq!(use_up(peer), 500);
    }
}
