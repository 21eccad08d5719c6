//! The bound, its use and the worst day, as operators and replicas see them. Nothing here decides anything.

use holdfast_proto::{shares, signer::v1};

use crate::{
    RulesConfig,
    closing::{cost, places},
    orders::Purpose,
    purses::{self, Limit, sizes::limit_msat},
    spending::{Books, budget::noted_msat},
};

/// Describes the bound and the worst day. `reserve_sat` is what the watchtower has for its fees.
pub fn report(books: &dyn Books, rules: &RulesConfig, reserve_sat: u64) -> v1::Loss {
    let closing_cost_sat = cost::total_sat(books).saturating_add(reserve_sat);
    let capped_orders_sat = books.daily_orders_sat().values().copied().fold(0, u64::saturating_add);
    let purses = purses::today(books);
    let bound = books.bound();
    let bound_sat = bound.sat.saturating_add(noted_msat(books, &Purpose::bound()) / 1000);
    v1::Loss {
        bound_sat: Some(bound_sat),
        lost_today_sat: purses.spent_msat(Limit::Total).saturating_add(budgeted_fees_msat(books)).div_ceil(1000),
        at_risk_sat: purses.granted_msat(Limit::Total).div_ceil(1000),
        worst_day_sat: bound_sat.saturating_add(closing_cost_sat).saturating_add(capped_orders_sat),
        defended_fee_rate_sat_per_vb: rules.defended_fee_rate_sat_per_vb.into(),
        closing_cost_sat: Some(closing_cost_sat),
        capped_orders_sat,
        max_commitment_fee_sat: Some(bound.max_commitment_fee_sat),
        channel_places: Some(bound.channel_places),
        free_places: places::free(books),
        places_height: books.chain().height,
        // Every new channel without anchors needs a pass.
        channel_room_sat: Some(0),
        max_forward_sat: Some(shares::of(bound.budgets().risk_sat, shares::ONE_FORWARD)),
        risk_budget_sat: Some(limit_msat(books, Limit::Total) / 1000),
        risk_budget_used_sat: purses.used_msat(Limit::Total).div_ceil(1000),
        ..Default::default()
    }
}

/// Today's on-chain fees, as far as they fit into their own budgets. The allowance has paid the rest.
fn budgeted_fees_msat(books: &dyn Books) -> u64 {
    let today = books.today();
    let budgets_sat = books.bound().budgets().fees_sat;
    let paid = [today.fees_msat, today.deadline_fees_msat].into_iter().zip(budgets_sat);
    paid.map(|(msat, budget_sat)| msat.min(budget_sat.saturating_mul(1000))).fold(0, u64::saturating_add)
}
