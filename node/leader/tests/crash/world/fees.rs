//! Fee rates that move, and the timers that carry them into the channels.

use std::sync::atomic::{AtomicU32, Ordering};

use holdfast_chain::FeeReports;
use lightning::chain::chaininterface::{ConfirmationTarget, FeeEstimator};

use super::{OURS, World};

/// In satoshi per 1000 weight units.
const LOWEST: u32 = 253;
const HIGHEST: u32 = 10_000;

/// The peers' estimate.
pub struct Market(AtomicU32);

impl Default for Market {
    fn default() -> Self {
        Self(AtomicU32::new(1000))
    }
}

impl Market {
    pub fn set(&self, sat_per_kw: u32) {
        self.0.store(sat_per_kw, Ordering::Relaxed);
    }
}

impl FeeEstimator for Market {
    fn get_est_sat_per_1000_weight(&self, target: ConfirmationTarget) -> u32 {
        use ConfirmationTarget::*;
        match target {
            // The peers accept every rate, so that a close is never their fault.
            MaximumFeeEstimate => 100 * HIGHEST,
            MinAllowedAnchorChannelRemoteFee | MinAllowedNonAnchorChannelRemoteFee | ChannelCloseMinimum => LOWEST,
            _ => self.0.load(Ordering::Relaxed),
        }
    }
}

impl World {
    /// Halves or doubles the price of block space, or does something in between. Then the nodes' timers run.
    pub(super) fn move_fees(&mut self) {
        // LDK force-closes if a close is still negotiated at its second tick. Our node ticks only after a commit.
        let is_closing = |id: &[u8; 32]| self.channels.get(id).is_some_and(|channel| channel.ordered.is_some());
        let mut all = (0..3).flat_map(|place| self.channels_of(place));
        if !self.ours.commits.idle() || all.any(|channel| is_closing(&channel.channel_id.0)) {
            return;
        }
        let percent = 50 + self.rng.below(151) as u32;
        let rate = (self.market.0.load(Ordering::Relaxed) * percent / 100).clamp(LOWEST, HIGHEST);
        self.market.set(rate);
        let (rates, height) = (|| vec![rate], self.tips[OURS].height);
        // Without anchors, our node closes a channel whose peer goes below half of this estimate, even in a late message.
        let slow = vec![if self.handshake.negotiate_anchors_zero_fee_htlc_tx { rate } else { LOWEST }];
        let reports = FeeReports { floor: vec![LOWEST], next: rates(), soon: rates(), usual: rates(), slow, height };
        self.around.fees.update(&reports);
        self.log.note(|| format!("--- the fee rate is {rate}"));
        self.ours.manager.timer_tick_occurred();
        for peer in 0..2 {
            self.peers[peer].tick();
            self.settle_peer(peer);
        }
    }
}
