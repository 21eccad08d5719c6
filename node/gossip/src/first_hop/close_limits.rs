//! Keeps the node's own steps within the signers' limits on what a close may cost. LDK could not take a refused one back.
//!
//! For example, the default limit pays for 128 HTLCs at 250 sat/vB. At 500 sat/vB it pays for 60, and the node offers 30.
//! The [peers' limit](fee_exposure) applies as well, and is usually the lower one.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};

use holdfast_proto::closing::{ANCHORS_SAT, DUST_SAT, MOST_HTLCS, SLOTS_PER_PLACE, weight};
use holdfast_signer_client::v1::Loss;
use lightning::{chain::chaininterface::FEERATE_FLOOR_SATS_PER_KW, ln::channel_state::ChannelDetails};

use super::{commitment_fee::has_anchors, fee_exposure};

/// This many HTLCs may be on their way into a channel while its rate rises.
pub(super) const CROSSING_HTLCS: u64 = 4;

pub struct CloseLimits {
    /// The most that the weight of a commitment may cost, for each of its channel's places.
    fee_msat: AtomicU64,
    /// This stays set for the whole term, so that a channel never gets more slots than it has declared a moment before.
    has_places: AtomicBool,
    /// The rate that mempools demand of the channels that we have funded.
    wanted_rate: AtomicU32,
    /// The rates that those channels get unless a limit holds them back.
    market_rate: AtomicU32,
    market_rate_without_anchors: AtomicU32,
}

impl CloseLimits {
    pub fn new(loss: &Loss) -> Self {
        Self {
            fee_msat: fee_msat(loss).into(),
            has_places: loss.channel_places.is_some().into(),
            wanted_rate: AtomicU32::new(0),
            market_rate: AtomicU32::new(0),
            market_rate_without_anchors: AtomicU32::new(0),
        }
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

    /// From now on, we offer only as many HTLCs in our channels as the limit would pay for at this rate.
    pub fn expect_rate(&self, sat_per_kw: u32) {
        self.wanted_rate.store(sat_per_kw, Relaxed);
    }

    /// From now on, we offer only as many HTLCs in our channels as the peers' limit would pay for at these rates.
    pub fn expect_market_rates(&self, with_anchors: u32, without_anchors: u32) {
        self.market_rate.store(with_anchors, Relaxed);
        self.market_rate_without_anchors.store(without_anchors, Relaxed);
    }

    fn market_rate_of(&self, channel: &ChannelDetails) -> u32 {
        if has_anchors(channel) { &self.market_rate } else { &self.market_rate_without_anchors }.load(Relaxed)
    }

    /// Whether a rise of our rate waits, because it would take this channel beyond its peer's limit.
    pub fn holds_back_rise(&self, channel: &ChannelDetails) -> bool {
        fee_exposure::holds_back(channel, self.market_rate_of(channel))
    }

    /// Like [`Self::ceiling`], for our channels without anchors.
    pub fn ceiling_without_anchors(&self, channels: &[ChannelDetails]) -> u32 {
        let due = self.market_rate_without_anchors.load(Relaxed);
        fee_exposure::ceiling(channels.iter().filter(|channel| !has_anchors(channel)), due)
    }

    /// Returns the highest rate that our channels with anchors may get now. LDK gives all of them the same, so a rise waits for the busiest.
    pub fn ceiling(&self, channels: &[ChannelDetails]) -> u32 {
        let ours = channels.iter().filter(|channel| channel.is_outbound);
        let htlcs = ours.clone().map(|of| of.pending_inbound_htlcs.len() + of.pending_outbound_htlcs.len()).max();
        let present = ours.filter_map(|channel| channel.feerate_sat_per_1000_weight).max();
        let by_signers = self.ceiling_at(present.unwrap_or(0), htlcs.unwrap_or(0));
        let with_anchors = channels.iter().filter(|channel| has_anchors(channel));
        by_signers.min(fee_exposure::ceiling(with_anchors, self.market_rate.load(Relaxed).min(by_signers)))
    }

    fn ceiling_at(&self, present: u32, htlcs: usize) -> u32 {
        let wanted = self.wanted_rate.load(Relaxed).max(self.highest_rate());
        let weight = weight::COMMITMENT + weight::HTLC_OUTPUT * (htlcs as u64 + CROSSING_HTLCS);
        let paid = u32::try_from(self.fee_msat.load(Relaxed) / weight).unwrap_or(u32::MAX).max(self.highest_rate());
        // A part of the rise would make a close dearer, and still be too little for mempools.
        if wanted <= paid { wanted } else { present.min(paid) }
    }

    /// Returns how many HTLCs of ours the limits pay for at the channel's rate, also after a rise that is due.
    pub fn slots(&self, channel: &ChannelDetails) -> u16 {
        let wanted = if channel.is_outbound { self.wanted_rate.load(Relaxed) } else { 0 };
        let sat_per_kw = channel.feerate_sat_per_1000_weight.unwrap_or(0).max(wanted);
        let by_signers = self.slots_at(sat_per_kw, channel.pending_inbound_htlcs.len());
        by_signers.min(fee_exposure::slots(channel, self.market_rate_of(channel)))
    }

    pub fn is_full(&self, channel: &ChannelDetails) -> bool {
        channel.pending_outbound_htlcs.len() >= self.slots(channel).into()
    }

    /// Returns how many more HTLCs the limits pay for, which is how many parts one payment may add to an open channel.
    pub fn most_parts(&self, channel: &ChannelDetails) -> u8 {
        let by_peers = fee_exposure::most_htlcs(channel, self.market_rate_of(channel));
        let all = by_peers.min(2 * u64::from(self.slots(channel)));
        all.saturating_sub(channel.pending_outbound_htlcs.len() as u64).try_into().unwrap_or(u8::MAX)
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
    fn p9_a_rise_of_our_rate_waits_until_the_busiest_channel_can_pay_for_it() {
        let limits = CloseLimits::new(&Loss { max_commitment_fee_sat: Some(1_450_000), ..Loss::default() });
        let ceilings = |wanted: u32| {
            limits.expect_rate(wanted * 250);
            [0, 50, 70, 128].map(|htlcs| limits.ceiling_at(200 * 250, htlcs) / 250)
        };
        assert_eq!(ceilings(2), [250; 4]);
        assert_eq!(ceilings(300), [300, 300, 300, 200]);
        assert_eq!(ceilings(500), [500, 500, 200, 200]);
        limits.follow(&Loss::default());
        assert_eq!(limits.ceiling_at(253, 966), u32::MAX);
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
