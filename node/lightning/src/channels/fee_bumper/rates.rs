//! Decides which fee rate a claim bids. Plain functions over plain data; rates are in satoshi per 1000 weight units.
//!
//! A claim with a deadline first bids the estimate for 6 blocks, but at most half of its limit. After each block that
//! leaves it out, the bid rises by the same factor, so that it reaches the limit two blocks before the deadline. A new
//! leader continues from the last bid.

use holdfast_chain::{MAX_FEE_RATE, MOST_UNCHECKED_LAG, unhurried_budget_sat};
use holdfast_wallet::Bid;

use super::weights;

/// The highest fee of one transaction, which is also the signers' default limit.
pub const MAX_FEE_SAT: u64 = 5_000_000;

/// A replacement must pay this much more, for its own weight: 1 sat/vB (BIP 125).
pub const REPLACEMENT_RATE: u32 = 253;

/// A child's fee includes its anchor.
pub const ANCHOR_SAT: u64 = 330;

/// A bid reaches its ceiling this many blocks before the deadline.
const SPARE_BLOCKS: u32 = 2;
const _: () = assert!(MOST_UNCHECKED_LAG < SPARE_BLOCKS, "a node that lags must still bid its ceiling in time");
/// Even a late claim takes this many blocks to reach its ceiling, because a lower bid may well confirm.
const QUICKEST_RISE: u32 = 3;

/// A transaction that needs coins of the wallet for its fee.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// Without the wallet's inputs and outputs, and with a parent that it pays for.
    pub weight: u64,
    /// The fee that it pays without the wallet.
    pub paid_sat: u64,
    /// What we lose if it misses its deadline, or else what it returns.
    pub worth_sat: u64,
    /// The height by which it must be confirmed.
    pub deadline: Option<u32>,
}

/// The market's rates for claims with and without a deadline.
#[derive(Clone, Copy, Debug)]
pub struct Estimates {
    pub urgent: u32,
    pub usual: u32,
}

impl Claim {
    /// Moves a deadline that is too near for the bid to rise in steps.
    pub fn with_time_to_rise(self, last: Option<&Bid>, height: u32) -> Self {
        let soonest = |from: u32| from + QUICKEST_RISE + SPARE_BLOCKS;
        let soonest = last.map_or(soonest(height), |last| soonest(last.height).min(last.deadline.unwrap_or(u32::MAX)));
        Self { deadline: self.deadline.map(|deadline| deadline.max(soonest)), ..self }
    }

    /// The rate to bid at `height`. `None` if the claim should wait for lower fees.
    pub fn rate(&self, last: Option<&Bid>, estimates: Estimates, height: u32) -> Option<u32> {
        let ceiling = self.rate_for(self.budget_sat());
        let Some(deadline) = self.deadline else {
            return (estimates.usual <= ceiling).then_some(estimates.usual).max(last.map(|bid| bid.rate));
        };
        let market = estimates.urgent.min(self.rate_for(self.budget_sat() / 2));
        // Estimates lag behind a spike, and a bitcoind may lie. So each block that passes the claim by raises its bid.
        let risen = last.map_or(0, |last| {
            let blocks = deadline.saturating_sub(SPARE_BLOCKS).saturating_sub(last.height).max(1);
            let part = f64::from(height.saturating_sub(last.height).min(blocks)) / f64::from(blocks);
            let from = f64::from(last.rate.max(1));
            (from * (f64::from(ceiling) / from).powf(part)).round() as u32
        });
        Some(market.max(risen).min(ceiling))
    }

    /// The most that the wallet pays for it.
    pub fn budget_sat(&self) -> u64 {
        let budget = if self.deadline.is_some() { self.worth_sat } else { unhurried_budget_sat(self.worth_sat) };
        budget.min(MAX_FEE_SAT)
    }

    fn rate_for(&self, fee_sat: u64) -> u32 {
        rate_of(fee_sat + self.paid_sat, self.weight + weights::COIN + weights::CHANGE).min(MAX_FEE_RATE)
    }
}

/// Bids with a half, a quarter and an eighth of the fee, as far as they can replace one at `last_rate`.
pub fn halves(bid: &Bid, last_rate: u32) -> Vec<Bid> {
    let halves = (1..=3).map(|times| Bid { rate: bid.rate >> times, fee_sat: bid.fee_sat >> times, ..bid.clone() });
    halves.filter(|half| half.rate >= last_rate + REPLACEMENT_RATE).collect()
}

/// The fee with which a transaction of this weight replaces an anchor's child. It must exceed the child's fee, and also its
/// rate, which is high because the child was meant to pay for a commitment too.
pub fn fee_to_replace(child: &Bid, weight: u64) -> u64 {
    let most_weight =
        weights::FRAME + weights::ANCHOR + weights::COIN * child.coins.len() as u64 + weights::CHANGE * child.pieces;
    let fee_sat = child.fee_sat + ANCHOR_SAT;
    // Signatures may be shorter than planned, and much shorter for a taproot coin.
    let rate = rate_of(fee_sat, most_weight * 9 / 10).min(MAX_FEE_RATE / 100 * 98);
    fee_sat.max(fee_of(rate, weight)) + fee_of(REPLACEMENT_RATE, weight)
}

pub fn rate_of(fee_sat: u64, weight: u64) -> u32 {
    (fee_sat.saturating_mul(1000) / weight.max(1)).try_into().unwrap_or(u32::MAX)
}

pub fn fee_of(rate: u32, weight: u64) -> u64 {
    (u64::from(rate) * weight).div_ceil(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEIGHT: u32 = 1000;

    fn claim(worth_sat: u64, blocks_left: Option<u32>) -> Claim {
        let weight = weights::FRAME + weights::htlc(true);
        Claim { weight, paid_sat: 0, worth_sat, deadline: blocks_left.map(|blocks| HEIGHT + blocks) }
    }

    fn market(sat_per_vb: u32) -> Estimates {
        Estimates { urgent: sat_per_vb * 250, usual: sat_per_vb * 250 }
    }

    /// The bids, in sat/vB, of a claim that no block takes.
    fn bids(claim: Claim, estimates: Estimates, blocks: u32) -> Vec<u32> {
        let mut last: Option<Bid> = None;
        let bid = |height| {
            let claim = claim.with_time_to_rise(last.as_ref(), height);
            let rate = claim.rate(last.as_ref(), estimates, height)?;
            last =
                Some(Bid { rate, height, deadline: claim.deadline, weight: 0, coins: vec![], fee_sat: 0, pieces: 1 });
            Some(rate / 250)
        };
        (HEIGHT..HEIGHT + blocks).map_while(bid).collect()
    }

    #[test]
    fn a_bid_rises_from_the_estimate_to_its_ceiling_before_the_deadline() {
        let bids = bids(claim(10_000_000, Some(30)), market(2), 30);
        assert_eq!((bids[0], bids[28], bids[29]), (2, 1000, 1000));
        assert!(bids.is_sorted() && bids[5] < 10, "{bids:?}");
        assert!(bids[24] > 300, "an estimate that is wrong by far must not miss a spike: {bids:?}");
    }

    #[test]
    fn a_claim_never_pays_more_than_it_is_worth_and_at_first_half() {
        let small = claim(55_000, Some(20));
        let bids = bids(small, market(300), 40);
        assert_eq!((bids[0], bids[18], bids[39]), (99, 199, 199));
    }

    #[test]
    fn a_late_claim_does_not_begin_at_its_ceiling() {
        assert_eq!(bids(claim(10_000_000, Some(0)), market(8), 5), [8, 40, 200, 1000, 1000]);
    }

    #[test]
    fn without_a_deadline_a_bid_follows_the_market_or_waits() {
        assert_eq!(bids(claim(1_000_000, None), market(60), 3), [60, 60, 60]);
        assert!(bids(claim(1_000_000, None), market(300), 3).is_empty());
        assert_eq!([1000, 100_000, 1_000_000].map(unhurried_budget_sat), [500, 10_000, 50_000]);
    }
}
