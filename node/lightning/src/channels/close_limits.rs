//! Keeps the node's own steps within the signers' limits on what a close may cost. LDK could not take a refused one back.
//!
//! For example, the default limit pays for 128 HTLCs at 250 sat/vB. At 500 sat/vB it pays for 60, and the node offers 30.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use holdfast_proto::closing::{ANCHORS_SAT, DUST_SAT, MOST_HTLCS, SLOTS_PER_PLACE, weight};
use holdfast_signer_client::v1::Loss;
use lightning::{chain::chaininterface::FEERATE_FLOOR_SATS_PER_KW, ln::channel_state::ChannelDetails};

pub struct CloseLimits {
    /// The most that the weight of a commitment may cost, for each of its channel's places.
    fee_msat: AtomicU64,
    /// This stays set for the whole term, so that a channel never gets more slots than it has declared a moment before.
    has_places: AtomicBool,
}

impl CloseLimits {
    pub fn new(loss: &Loss) -> Self {
        Self { fee_msat: fee_msat(loss).into(), has_places: loss.channel_places.is_some().into() }
    }

    pub fn follow(&self, loss: &Loss) {
        self.fee_msat.store(fee_msat(loss), Relaxed);
        self.has_places.fetch_or(loss.channel_places.is_some(), Relaxed);
    }

    /// Returns how many HTLCs we offer at most in a new channel, given the setting `channels.max_htlcs`.
    pub fn new_slots(&self, max_htlcs: u16) -> u16 {
        if self.has_places.load(Relaxed) { max_htlcs.max(SLOTS_PER_PLACE / 2) } else { MOST_HTLCS }
    }

    /// Returns the highest rate at which a full commitment stays within the limit, in satoshi per 1000 weight units.
    pub fn highest_rate(&self) -> u32 {
        let sat_per_kw = self.fee_msat.load(Relaxed) / weight::commitment(SLOTS_PER_PLACE);
        sat_per_kw.try_into().unwrap_or(u32::MAX).max(FEERATE_FLOOR_SATS_PER_KW)
    }

    /// Returns how many HTLCs of ours the limit pays for at the channel's present rate.
    pub fn slots(&self, channel: &ChannelDetails) -> u16 {
        self.slots_at(channel.feerate_sat_per_1000_weight.unwrap_or(0), channel.pending_inbound_htlcs.len())
    }

    pub fn is_full(&self, channel: &ChannelDetails) -> bool {
        channel.pending_outbound_htlcs.len() >= self.slots(channel).into()
    }

    fn slots_at(&self, sat_per_kw: u32, incoming: usize) -> u16 {
        if sat_per_kw <= self.highest_rate() {
            return u16::MAX;
        }
        let paid_weight = self.fee_msat.load(Relaxed) / u64::from(sat_per_kw);
        let htlcs = paid_weight.saturating_sub(weight::COMMITMENT) / weight::HTLC_OUTPUT;
        // The other half is for the peer's next HTLCs, and for a payment that adds several parts at once.
        (htlcs.saturating_sub(incoming as u64) / 2).try_into().unwrap_or(u16::MAX)
    }
}

impl Default for CloseLimits {
    fn default() -> Self {
        Self::new(&Loss::default())
    }
}

/// The signers also count the anchors, and balances that are too small for an output.
fn fee_msat(loss: &Loss) -> u64 {
    loss.max_commitment_fee_sat.unwrap_or(u64::MAX).saturating_sub(ANCHORS_SAT + 2 * DUST_SAT).saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dearer_commitment_gets_fewer_htlcs() {
        let limits = CloseLimits::default();
        assert_eq!((limits.highest_rate(), limits.slots_at(u32::MAX, 483)), (u32::MAX, u16::MAX));
        limits.follow(&Loss { max_commitment_fee_sat: Some(1_450_000), ..Loss::default() });
        assert_eq!(limits.highest_rate() / 250, 250);
        assert_eq!([250, 251, 500, 1000, 6000].map(|rate| limits.slots_at(rate * 250, 0)), [u16::MAX, 63, 30, 13, 0]);
        assert_eq!([20, 64].map(|incoming| limits.slots_at(500 * 250, incoming)), [20, 0]);
    }

    #[test]
    fn the_slots_of_new_channels_never_rise_within_a_term() {
        let limits = CloseLimits::default();
        assert_eq!(limits.new_slots(64), 483);
        for channel_places in [Some(32), None] {
            limits.follow(&Loss { channel_places, ..Loss::default() });
            assert_eq!([1, 64, 200].map(|max_htlcs| limits.new_slots(max_htlcs)), [64, 64, 200]);
        }
    }
}
