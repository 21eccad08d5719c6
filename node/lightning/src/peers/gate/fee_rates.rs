//! The highest fee rate for the commitments of a peer's channel.
//!
//! The signers hold a busy channel whose rate is higher (`commitment-feerate`). So a peer may go beyond it only as far as the
//! market does.

use holdfast_proto::closing::weight::commitment as weight;
use lightning::chain::chaininterface::{ConfirmationTarget, FeeEstimator};

/// The signers' default limits charge nothing up to here, in satoshi per 1000 weight units.
pub const FREE: u32 = 62_500;
/// How many HTLCs a peer may offer at a time in its channel without anchors. At that rate, their claims cost nothing either.
pub const HTLCS_WITHOUT_ANCHORS: u16 = 22;

/// With anchors, the fee of a commitment with this many HTLCs is free at that rate.
pub(super) const FREE_HTLCS: u16 = 86;

/// `slots` is how many HTLCs the peer of a channel with anchors may offer.
pub fn highest(fees: &(impl FeeEstimator + ?Sized), has_anchors: bool, slots: u16) -> u32 {
    let market = fees.get_est_sat_per_1000_weight(ConfirmationTarget::MaximumFeeEstimate);
    if !has_anchors {
        // Honest peers then aim at the next blocks, and their estimates differ from ours.
        return FREE.max(market.saturating_mul(2));
    }
    let free = u64::from(FREE) * weight(FREE_HTLCS) / weight(slots.max(FREE_HTLCS));
    market.max(free.try_into().unwrap_or(FREE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_commitment_at_the_highest_rate_costs_no_allowance() {
        struct Calm;
        impl FeeEstimator for Calm {
            fn get_est_sat_per_1000_weight(&self, _: ConfirmationTarget) -> u32 {
                253
            }
        }
        let free_sat = holdfast_signer::rules::RulesConfig::default().dust_exposure_sat;
        for slots in [1, 64, FREE_HTLCS, FREE_HTLCS + 1, 483] {
            let rate = highest(&Calm, true, slots);
            assert!(u64::from(rate) * weight(slots) / 1000 <= free_sat, "{slots} slots");
            assert_eq!(rate == FREE, slots <= FREE_HTLCS);
        }
    }
}
