//! The highest fee rate that a peer may set for the commitments of its channel.
//!
//! The signers count the fees of a higher rate as lost (`penalty`, `htlc-fees`). They would pay for incoming payments with
//! the daily allowance, and then hold the channel. So a peer may go beyond it only as far as the market does.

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
