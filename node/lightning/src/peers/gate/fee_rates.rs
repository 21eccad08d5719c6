//! The highest fee rates for commitments: of a peer's channel, and of ours.
//!
//! The signers count the fees of a higher rate as lost (`penalty`, `htlc-fees`). They would pay for incoming payments with
//! the daily allowance, and then hold the channel. So a peer may go beyond it only as far as the market does.

use holdfast_signer_client::v1::Loss;
use lightning::chain::chaininterface::{ConfirmationTarget, FeeEstimator};

/// The signers' default limits charge nothing up to here, in satoshi per 1000 weight units.
pub const FREE: u32 = 62_500;
/// How many HTLCs a peer may offer at a time in its channel without anchors. At that rate, their claims cost nothing either.
pub const HTLCS_WITHOUT_ANCHORS: u16 = 22;

pub fn highest(fees: &(impl FeeEstimator + ?Sized), has_anchors: bool) -> u32 {
    let market = fees.get_est_sat_per_1000_weight(ConfirmationTarget::MaximumFeeEstimate);
    // Without anchors, honest peers aim at the next blocks, and their estimates differ from ours.
    FREE.max(if has_anchors { market } else { market.saturating_mul(2) })
}

/// The weight of a commitment with anchors, and with the 50 HTLCs that a peer may add (BOLT 3).
const FULL_WEIGHT: u64 = 1124 + 50 * 172;

/// The highest rate for so many channels of ours. The bound counts a peer's HTLCs in advance only at the defended rate, and
/// we cannot turn one down before we have signed for it. So the rest must fit between the node's limits and the signers'.
pub fn highest_own(loss: &Loss, channels: usize) -> u32 {
    let Some(bound_sat) = loss.bound_sat else { return u32::MAX };
    let more = (bound_sat / 10).saturating_mul(1000) / (FULL_WEIGHT * channels.max(1) as u64);
    more.saturating_add(loss.defended_fee_rate_sat_per_vb.saturating_mul(250)).try_into().unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_channels_share_a_tenth_of_the_bound_beyond_the_defended_rate() {
        let loss = Loss { bound_sat: Some(25_000_000), defended_fee_rate_sat_per_vb: 100, ..Default::default() };
        assert_eq!([0, 1, 5, 40].map(|channels| highest_own(&loss, channels) / 250), [1128, 1128, 305, 125]);
        assert_eq!(highest_own(&Loss { bound_sat: None, ..loss }, 40), u32::MAX);
    }
}
