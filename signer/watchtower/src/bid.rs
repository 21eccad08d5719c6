//! The fee of a transaction: the estimate, more as its deadline nears, and enough to replace a rival in the mempool.
//!
//! In the last 12 blocks before a deadline, the bid rises with each block, and reaches the signers' highest rate when two
//! are left. The rise stops at half of the amount, or at the usual fee. Replacing a rival may cost half of the amount, or
//! all of it in those 12 blocks. A transaction whose coin a more urgent one needs takes that one's rate, six blocks early.

use bitcoin::{Amount, FeeRate, Network, Weight};
use holdfast_proto::error::Error;
use holdfast_signer_rules::RulesConfig;
pub use holdfast_signer_rules::bound::bids::fee;

use super::highest_feerate;
use crate::bitcoind::{Bitcoind, Rival};

/// Bids begin to rise when this many blocks are left.
const RISING: u32 = 12;
/// They reach the highest rate when this many are left.
const PEAK: u32 = 2;
/// A replacement pays this on top of the fees that it replaces: the highest default of `incrementalrelayfee`.
pub const INCREMENT: FeeRate = FeeRate::from_sat_per_vb_u32(1);

/// The fee rate that should be enough within about an hour.
pub fn estimate(bitcoind: &Bitcoind, network: Network, rules: &RulesConfig) -> Result<FeeRate, Error> {
    // bitcoind has no estimate for hours after a long pause. If this guess is too low, the bids rise.
    let guess = FeeRate::from_sat_per_vb_u32(if network == Network::Bitcoin { 20 } else { 4 });
    // A full mempool would evict a transaction at its lowest rate first.
    let least = FeeRate::from_sat_per_kwu(bitcoind.least_feerate()?.to_sat_per_kwu() * 5 / 4);
    Ok(bitcoind.feerate()?.unwrap_or(guess).max(least).max(FeeRate::BROADCAST_MIN).min(highest_feerate(rules)))
}

/// The terms of one transaction, or of a commitment together with its child.
#[derive(Clone, Copy, Debug)]
pub struct Bid {
    pub estimate: FeeRate,
    pub highest: FeeRate,
    /// How many more blocks can include it in time.
    pub left: Option<u32>,
    /// The amount that it recovers.
    pub worth: Amount,
    pub rival: Option<Rival>,
}

impl Bid {
    pub fn fee(&self, weight: Weight) -> Amount {
        let wanted = self.wanted(weight);
        let Some(rival) = self.rival.filter(|_| !self.is_met(weight)) else { return wanted };
        // A huge transaction at a low rate never confirms, but a replacement must exceed its whole fee.
        let outbid = rival.fees + fee(INCREMENT, weight);
        let most = if self.left.is_some_and(|left| left < RISING) { self.worth } else { self.worth / 2 };
        if outbid <= most { wanted.max(outbid) } else { wanted }
    }

    /// Whether the rival pays about as well as we would. The margin keeps signers from outbidding each other.
    pub fn is_met(&self, weight: Weight) -> bool {
        let wanted = self.wanted(weight);
        // No higher bid follows the peak, so its margin only allows for rounding.
        let margin = if self.left.is_some_and(|left| left <= PEAK) { wanted / 100 } else { wanted / 20 };
        self.rival.is_some_and(|rival| fee(rival.feerate, weight) >= wanted - margin)
    }

    /// Only the estimate may cost more than half of the amount.
    fn wanted(&self, weight: Weight) -> Amount {
        fee(self.rate(), weight).min(self.worth / 2).max(fee(self.estimate, weight))
    }

    /// Rises by the same factor with each block, so that a wrong estimate costs a few blocks, and not the claim.
    pub fn rate(&self) -> FeeRate {
        let Some(left) = self.left.filter(|left| *left < RISING) else { return self.estimate };
        let progress = f64::from(RISING - left.max(PEAK)) / f64::from(RISING - PEAK);
        let [from, to] = [self.estimate, self.highest].map(|rate| rate.to_sat_per_kwu().max(1) as f64);
        FeeRate::from_sat_per_kwu((from * (to / from).powf(progress)).round() as u64)
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{Txid, hashes::Hash};

    use super::*;

    const WEIGHT: Weight = Weight::from_wu(400);

    fn bid(left: u32, worth_sat: u64, rival: Option<(u32, u64)>) -> u64 {
        let rate = FeeRate::from_sat_per_vb_u32;
        let rival =
            rival.map(|(of, sat)| Rival { txid: Txid::all_zeros(), feerate: rate(of), fees: Amount::from_sat(sat) });
        let worth = Amount::from_sat(worth_sat);
        Bid { estimate: rate(10), highest: rate(1000), left: Some(left), worth, rival }.fee(WEIGHT).to_sat()
    }

    #[test]
    fn a_bid_rises_to_the_highest_rate_or_to_half_of_the_amount() {
        assert_eq!([100, 12, 7, 2, 0].map(|left| bid(left, 1_000_000, None)), [1_000, 1_000, 10_000, 100_000, 100_000]);
        assert_eq!([bid(2, 30_000, None), bid(2, 1_500, None)], [15_000, 1_000]);
    }

    #[test]
    fn only_a_rival_that_pays_too_little_is_outbid() {
        assert_eq!(bid(100, 1_000_000, Some((10, 200_000))), 1_000);
        assert_eq!(bid(100, 1_000_000, Some((2, 200_000))), 200_100);
        // More than half of the amount, but not before the deadline nears.
        assert_eq!([100, 11].map(|left| bid(left, 300_000, Some((2, 200_000)))), [1_000, 200_100]);
    }
}
