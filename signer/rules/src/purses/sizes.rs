//! How large the purses are, and what an operator can do when one is full.

use holdfast_proto::shares;
use holdfast_signer_kernel::{Full, Limit};

use crate::{
    Refusal, Rule,
    orders::Purpose,
    pass::Pass,
    spending::{Books, budget::noted_msat},
};

/// Returns the size of a purse.
pub fn limit_msat(books: &dyn Books, limit: Limit) -> u64 {
    let bound = books.bound();
    let allowance_sat = books.node().limits.daily_allowance_sat.unwrap_or(shares::of(bound.sat, shares::ALLOWANCE));
    let with_pass = |sat: u64| sat.saturating_mul(1000).saturating_add(noted_msat(books, &Purpose::bound()));
    match limit {
        Limit::Allowance => allowance_sat.saturating_mul(1000),
        Limit::Forwards => with_pass(bound.budgets().forwards_sat(allowance_sat)),
        Limit::Total => with_pass(bound.budgets().risk_sat),
        Limit::Repayments => {
            // The default follows the bound, and so can exceed the policy.
            let pinned_sat = books.node().policy.as_ref().map_or(u64::MAX, |policy| policy.rules.repayments_sat());
            bound.daily_repayments_sat.min(pinned_sat).saturating_mul(1000)
        }
    }
}

/// Refuses for a purse that is a part of the bound, and names the pass that would make room.
pub fn refuse<T>(books: &dyn Books, full: Full) -> Result<T, Refusal> {
    let Full { limit, limit_msat, used_msat, needed_msat } = full;
    let what = if limit == Limit::Forwards { "forwards" } else { "all that leaves without an order" };
    let why = format!(
        "it needs {}sat, and {}sat are in use of the {}sat that rules.max_daily_loss_sat leaves for {what}",
        needed_msat.div_ceil(1000),
        used_msat.div_ceil(1000),
        limit_msat / 1000
    );
    let more_msat = used_msat.saturating_add(needed_msat) - limit_msat;
    let msat = more_msat.saturating_add(noted_msat(books, &Purpose::bound()));
    Pass { purpose: Purpose::bound(), msat }.refuse(Rule::LossBound, why)
}
