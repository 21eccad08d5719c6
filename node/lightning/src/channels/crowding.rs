//! How many HTLCs the node offers in one channel, so that they take no room in the signers' bound.
//!
//! A peer can publish an old commitment, and the penalty then pays a fee for each HTLC in it. The bound leaves out those
//! fees for 64 of our HTLCs, and the peer's own balance pays for further ones.

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_signer_client::v1::Loss;
use lightning::ln::channel_state::ChannelDetails;

/// Fewer than 64, because one payment can add several parts at once.
const FREE_HTLCS: u64 = 50;

/// The most that the signers let the fee of a peer's revoked commitment take, by default.
const PEERS_FEE_SAT: u64 = 1_000_000;

/// In satoshi.
#[derive(Default)]
pub struct Crowding {
    /// What each further HTLC needs of the peer's balance. Zero without a bound.
    each_sat: AtomicU64,
    /// The part of its balance that the peer can make worthless to a penalty, with small HTLCs and a high fee.
    margin_sat: AtomicU64,
}

impl Crowding {
    pub fn follow(&self, loss: &Loss, peers_htlcs: u16) {
        let margin_sat =
            loss.crowding_htlc_sat.saturating_mul(u64::from(peers_htlcs) + 1).saturating_add(PEERS_FEE_SAT);
        self.margin_sat.store(margin_sat, Ordering::Relaxed);
        self.each_sat.store(loss.crowding_htlc_sat, Ordering::Relaxed);
    }

    pub fn slots(&self, channel: &ChannelDetails) -> u16 {
        self.slots_for(channel.inbound_capacity_msat / 1000)
    }

    pub fn is_crowded(&self, channel: &ChannelDetails) -> bool {
        channel.pending_outbound_htlcs.len() >= self.slots(channel).into()
    }

    fn slots_for(&self, peers_sat: u64) -> u16 {
        let spare_sat = peers_sat.saturating_sub(self.margin_sat.load(Ordering::Relaxed));
        let more = spare_sat.checked_div(self.each_sat.load(Ordering::Relaxed));
        more.and_then(|more| u16::try_from(FREE_HTLCS + more).ok()).unwrap_or(u16::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_balance_that_the_peer_cannot_take_back_buys_further_slots() {
        let crowding = Crowding::default();
        assert_eq!(crowding.slots_for(0), u16::MAX);
        crowding.follow(&Loss { crowding_htlc_sat: 22_600, ..Loss::default() }, 64);
        let slots = [0, 2_491_599, 2_491_600, 12_500_000, 1 << 50].map(|sat| crowding.slots_for(sat));
        assert_eq!(slots, [50, 50, 51, 493, u16::MAX]);
    }
}
