//! The highest fee rates for commitments: of a peer's channel, and of ours.
//!
//! The signers count the fees of a higher rate as lost (`penalty`, `htlc-fees`). They would pay for incoming payments with
//! the daily allowance, and then hold the channel. So a peer may go beyond it only as far as the market does.

use holdfast_proto::shares;
use holdfast_signer_client::v1::Loss;
use lightning::chain::chaininterface::{ConfirmationTarget, FEERATE_FLOOR_SATS_PER_KW, FeeEstimator};

/// The signers' default limits charge nothing up to here, in satoshi per 1000 weight units.
pub const FREE: u32 = 62_500;
/// How many HTLCs a peer may offer at a time in its channel without anchors. At that rate, their claims cost nothing either.
pub const HTLCS_WITHOUT_ANCHORS: u16 = 22;

/// With anchors, the fee of a commitment with this many HTLCs is free at that rate.
const FREE_HTLCS: u16 = 86;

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

/// The weight of a commitment with anchors (BOLT 3).
pub fn weight(htlcs: u16) -> u64 {
    1124 + 172 * u64::from(htlcs)
}

/// The highest rate for our channels, which have these `rates` now. The bound counts their commitments' fees with all of the
/// peers' HTLCs.
pub fn highest_own(loss: &Loss, rates: &[u32], slots: u16) -> u32 {
    let Some((budget_sat, used_sat)) = loss.risk_budget() else { return u32::MAX };
    let own_sat: u64 = rates.iter().map(|rate| u64::from(*rate) * weight(slots) / 1000).sum();
    let others_sat = used_sat.saturating_sub(own_sat.min(loss.at_risk_sat));
    // A rise that the signers refuse would hold its channel.
    let free_sat = shares::of(budget_sat, shares::UNORDERED + shares::COMMITMENT_FEES).saturating_sub(others_sat);
    let share_sat = shares::of(budget_sat, shares::COMMITMENT_FEES).min(free_sat);
    let sat_per_kw = share_sat.saturating_mul(1000) / (weight(slots) * rates.len().max(1) as u64);
    sat_per_kw.try_into().unwrap_or(u32::MAX).max(FEERATE_FLOOR_SATS_PER_KW)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commitments_of_our_channels_share_a_fifth_of_the_bound() {
        let loss = Loss { bound_sat: Some(25_000_000), defended_fee_rate_sat_per_vb: 100, ..Default::default() };
        assert_eq!(
            [0, 1, 40, 5000].map(|channels| highest_own(&loss, &vec![253; channels], 64) / 250),
            [1648, 1648, 41, 1]
        );
        let when_lost = |lost_today_sat| highest_own(&Loss { lost_today_sat, ..loss }, &[253; 40], 64) / 250;
        assert_eq!([17_500_000, 20_000_000, 22_500_000].map(when_lost), [41, 20, 1]);
        let at_limit = Loss { lost_today_sat: 17_500_000, at_risk_sat: 4_975_000, ..loss };
        assert_eq!(highest_own(&at_limit, &[10_250; 40], 64) / 250, 41, "its own fees must not lower the limit");
        assert_eq!(highest_own(&Loss { bound_sat: None, ..loss }, &[], 50), u32::MAX);
    }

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
