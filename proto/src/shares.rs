//! How the signers divide `rules.max_daily_loss_sat`.
//!
//! Up to half of the bound is kept for on-chain fees. The rest is the *risk budget*, which forwards and the daily allowance
//! share.

use crate::signer::v1::{GetStatusResponse, Limit, Loss};

/// No signer uses these five percentages any more. They are a part of this crate's released interface.
pub const FORWARDS: u64 = 50;
pub const EXPOSED: u64 = 60;
pub const UNORDERED: u64 = 70;
pub const COMMITMENT_FEES: u64 = 20;
pub const ORDERED: u64 = 95;

/// A channel announces at most this percentage of the risk budget for one forward.
pub const ONE_FORWARD: u64 = 40;

/// Percentages of the whole bound: the default of the daily allowance, the watchtower's extra fees, and the most that the
/// two daily limits on fees get together.
pub const ALLOWANCE: u64 = 5;
pub const WATCHTOWER: u64 = 5;
pub const FEES: u64 = 45;

/// The defaults of those two limits: for fees that can wait, and for those with a deadline.
pub const DAILY_FEES_SAT: [u64; 2] = [1_000_000, 10_000_000];

pub const fn of(sat: u64, percent: u64) -> u64 {
    sat / 100 * percent + sat % 100 * percent / 100
}

/// The parts of a bound. None borrows from another, so no flood of one kind stops the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budgets {
    pub risk_sat: u64,
    /// For fees that can wait, and for those with a deadline.
    pub fees_sat: [u64; 2],
    pub watchtower_sat: u64,
}

impl Budgets {
    /// Limits on fees that are too large for the bound shrink alike.
    pub fn of(bound_sat: u64, daily_fees_sat: [u64; 2]) -> Self {
        let wanted_sat: u128 = daily_fees_sat.iter().copied().map(u128::from).sum();
        let given_sat = wanted_sat.min(of(bound_sat, FEES).into());
        let shrunk = |sat: u64| u64::try_from(u128::from(sat) * given_sat / wanted_sat.max(1)).unwrap_or(sat);
        let (fees_sat, watchtower_sat) = (daily_fees_sat.map(shrunk), of(bound_sat, WATCHTOWER));
        Self { risk_sat: bound_sat - watchtower_sat - fees_sat[0] - fees_sat[1], fees_sat, watchtower_sat }
    }

    /// Returns the size of the purse for forwards: what the allowance leaves of the risk budget, and at least half of it.
    pub fn forwards_sat(self, allowance_sat: u64) -> u64 {
        self.risk_sat.saturating_sub(allowance_sat).max(self.risk_sat / 2)
    }

    /// A bound whose risk budget is at least this large.
    pub fn bound_for(risk_sat: u64, daily_fees_sat: [u64; 2]) -> u64 {
        let with_fees_sat = daily_fees_sat.into_iter().fold(risk_sat, u64::saturating_add);
        let whole_sat = |sat: u64, percent: u64| sat.saturating_mul(100).div_ceil(percent);
        whole_sat(with_fees_sat, 100 - WATCHTOWER).min(whole_sat(risk_sat, 100 - WATCHTOWER - FEES))
    }
}

/// These words tell an operator that the worst day is no promise.
pub const ESTIMATE: &str = "an estimate, which assumes a working defence on chain";

impl Loss {
    /// The risk budget and its use. `None` from a signer of version 0.8 without a bound.
    pub fn risk_budget(&self) -> Option<(u64, u64)> {
        Some((self.risk_budget_sat?, self.risk_budget_used_sat))
    }
}

impl Limit {
    /// How much more fits into this limit now.
    pub fn left_sat(&self) -> u64 {
        self.limit_sat.saturating_sub(self.used_sat)
    }

    /// Whether this row exists only for programs that were written for version 0.5. People need not see it.
    pub fn is_obsolete(&self) -> bool {
        matches!(self.name.as_str(), "exposed-deposits" | "unordered-payments")
    }
}

impl GetStatusResponse {
    /// How much the node can still pay today without an order. That must fit into the allowance and into the bound.
    pub fn left_without_order_sat(&self) -> u64 {
        let budget = self.loss.and_then(|loss| loss.risk_budget());
        let in_bound_sat = budget.map_or(u64::MAX, |(sat, used_sat)| sat.saturating_sub(used_sat));
        self.daily_allowance_sat.saturating_sub(self.spent_today_sat).min(in_bound_sat)
    }

    /// Says in words what a hijacked replica can cost on top of `worst_day_sat`, if anything.
    pub fn on_top_of_worst_day(&self) -> Option<String> {
        if self.every_operator_may_order {
            Some("the orders of every operator without a daily order limit".into())
        } else if self.uncapped_operators.is_empty() {
            None
        } else {
            Some(format!("the orders of operators without a daily order limit: {}", self.uncapped_operators.join(", ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_small_bound_shrinks_the_limits_on_fees() {
        let split = |sat| Budgets::of(sat, DAILY_FEES_SAT);
        assert_eq!(
            split(25_000_000),
            Budgets { risk_sat: 12_750_000, fees_sat: DAILY_FEES_SAT, watchtower_sat: 1_250_000 }
        );
        assert_eq!(
            split(2_200_000),
            Budgets { risk_sat: 1_100_000, fees_sat: [90_000, 900_000], watchtower_sat: 110_000 }
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn the_parts_add_up_and_an_advised_bound_is_enough(sat in 0..1u64 << 40, shift in 0..40u32, fees: [u32; 2]) {
            let (sat, fees) = (sat >> shift, fees.map(u64::from));
            let Budgets { risk_sat, fees_sat, watchtower_sat } = Budgets::of(sat, fees);
            prop_assert_eq!(risk_sat + fees_sat[0] + fees_sat[1] + watchtower_sat, sat);
            prop_assert!(risk_sat >= sat / 2 && fees_sat[0] <= fees[0] && fees_sat[1] <= fees[1]);
            prop_assert!(Budgets::of(Budgets::bound_for(sat, fees), fees).risk_sat >= sat);
        }
    }
}
