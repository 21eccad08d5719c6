//! The bound, its use and the worst day, as operators and replicas see them. Nothing here decides anything.

use holdfast_proto::{shares, signer::v1};

use crate::{
    RulesConfig,
    closing::{cost, places},
    orders::Purpose,
    purses::{self, Limit, sizes::limit_msat},
    spending::{Books, budget::noted_msat},
    unbounded,
};

/// Describes the bound and the worst day. `reserve_sat` is what the watchtower has for its fees.
pub fn report(books: &dyn Books, rules: &RulesConfig, reserve_sat: u64) -> v1::Loss {
    let closing_cost_sat = cost::total_sat(books).saturating_add(reserve_sat);
    let capped_orders_sat = books.daily_orders_sat().values().copied().fold(0, u64::saturating_add);
    let on_top_sat = closing_cost_sat.saturating_add(capped_orders_sat);
    let worst_day_sat = |limits_sat: &[u64]| limits_sat.iter().copied().fold(on_top_sat, u64::saturating_add);
    let purses = purses::today(books);
    let loss = v1::Loss {
        lost_today_sat: purses.spent_msat(Limit::Total).saturating_add(budgeted_fees_msat(books)).div_ceil(1000),
        defended_fee_rate_sat_per_vb: rules.defended_fee_rate_sat_per_vb.into(),
        closing_cost_sat: Some(closing_cost_sat),
        capped_orders_sat,
        ..Default::default()
    };
    let Some(bound) = books.bound() else {
        return v1::Loss { worst_day_sat: worst_day_sat(&unbounded::daily_limits_sat(books, rules)), ..loss };
    };
    let bound_sat = bound.sat.saturating_add(noted_msat(books, &Purpose::bound()) / 1000);
    let limit_sat = |limit| limit_msat(books, limit).map(|msat| msat / 1000);
    v1::Loss {
        bound_sat: Some(bound_sat),
        at_risk_sat: purses.granted_msat(Limit::Total).div_ceil(1000),
        worst_day_sat: worst_day_sat(&[bound_sat]),
        max_commitment_fee_sat: Some(bound.max_commitment_fee_sat),
        channel_places: bound.channel_places,
        free_places: places::free(books, bound).unwrap_or(0),
        places_height: bound.channel_places.map_or(0, |_| books.chain().height),
        channel_room_sat: Some(places::most_without_anchors_sat(bound)),
        max_forward_sat: Some(shares::of(bound.budgets().risk_sat, shares::ONE_FORWARD)),
        risk_budget_sat: limit_sat(Limit::Total),
        risk_budget_used_sat: purses.used_msat(Limit::Total).div_ceil(1000),
        ..loss
    }
}

/// Today's on-chain fees, as far as they fit into their own budgets. The allowance has paid the rest.
fn budgeted_fees_msat(books: &dyn Books) -> u64 {
    let today = books.today();
    let budgets_sat = books.bound().map_or([0; 2], |bound| bound.budgets().fees_sat);
    let paid = [today.fees_msat, today.deadline_fees_msat].into_iter().zip(budgets_sat);
    paid.map(|(msat, budget_sat)| msat.min(budget_sat.saturating_mul(1000))).fold(0, u64::saturating_add)
}
