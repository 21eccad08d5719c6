//! How large the purses are, and what an operator can do when one is full.

use holdfast_proto::shares;
use holdfast_signer_kernel::{Full, Limit};

use crate::{
    Refusal, Rule,
    orders::Purpose,
    pass::Pass,
    spending::{Books, budget::noted_msat},
    unbounded,
};

/// Returns `None` if there is no such limit.
pub fn limit_msat(books: &dyn Books, limit: Limit) -> Option<u64> {
    let Some(bound) = books.bound() else {
        return unbounded::limit_msat(books, limit);
    };
    let allowance_sat = books.node().limits.daily_allowance_sat.unwrap_or(shares::of(bound.sat, shares::ALLOWANCE));
    let with_pass = |sat: u64| sat.saturating_mul(1000).saturating_add(noted_msat(books, &Purpose::bound()));
    match limit {
        Limit::Allowance => Some(allowance_sat.saturating_mul(1000)),
        Limit::Forwards => Some(with_pass(bound.budgets().forwards_sat(allowance_sat))),
        Limit::Total => Some(with_pass(bound.budgets().risk_sat)),
        Limit::Repayments => bound.daily_repayments_sat.map(|sat| sat.saturating_mul(1000)),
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
