//! All limits on amounts and their use, as operators and the metrics see them. Nothing here decides anything.

use holdfast_proto::signer::v1;

use super::{
    RulesConfig,
    bound::bids,
    purses::{self, Limit, sizes::limit_msat},
    spending::{
        Books,
        budget::{allowance_msat, noted_msat},
        fees::daily_limits_sat,
        totals::Total,
    },
};
use crate::notes::Tally;

const BOUND: &str = "rules.max_daily_loss_sat";
const MIDNIGHT: &str = "at midnight UTC";

pub fn limits(books: &dyn Books, rules: &RulesConfig) -> Vec<v1::Limit> {
    let mut all = Vec::new();
    let mut add = |name: &str, limit_sat, used_msat: u64, renews: &str, set_by: &str| {
        let used_sat = used_msat.div_ceil(1000);
        all.push(v1::Limit { name: name.into(), limit_sat, used_sat, renews: renews.into(), set_by: set_by.into() });
    };
    let used_msat = |limit| purses::today(books).used_msat(limit);
    let limit_sat = |limit| limit_msat(books, limit) / 1000;
    for (name, purse, used_msat) in [
        ("forwards", Limit::Forwards, used_msat(Limit::Forwards)),
        // Deposits need no room, but programs that were written for version 0.5 look for this row.
        ("exposed-deposits", Limit::Total, 0),
        ("unordered-payments", Limit::Allowance, used_msat(Limit::Allowance)),
        ("risk-budget", Limit::Total, used_msat(Limit::Total)),
    ] {
        add(name, limit_sat(purse).min(limit_sat(Limit::Total)), used_msat, "as HTLCs end, and at midnight UTC", BOUND);
    }
    let repaid_msat = used_msat(Limit::Repayments);
    add("repayments", limit_sat(Limit::Repayments), repaid_msat, MIDNIGHT, "rules.daily_repayments_sat");
    let extra_sat = bids::budget_msat(books, books.bound()) / 1000;
    add(
        "watchtower-extra-fees",
        extra_sat,
        noted_msat(books, &Tally::extra_fees()),
        "90 days after its last use",
        BOUND,
    );
    let (today, [fees_sat, deadline_fees_sat]) = (books.today(), daily_limits_sat(rules));
    for (name, limit_sat, used_msat, set_by) in [
        ("daily-allowance", allowance_msat(books) / 1000, used_msat(Limit::Allowance), "holdfast signer limits set"),
        ("onchain-fees", fees_sat, today.fees_msat, "rules.onchain_daily_fee_sat"),
        ("deadline-fees", deadline_fees_sat, today.deadline_fees_msat, "rules.onchain_daily_deadline_fee_sat"),
        ("new-channels", rules.daily_funding_sat, today.funded_msat, "rules.daily_funding_sat"),
    ] {
        add(name, limit_sat, used_msat, MIDNIGHT, set_by);
    }
    for total in Total::all(books) {
        let (name, set_by) = match &total {
            Total::Operator(name) => (format!("orders-by:{name}"), "daily_orders_sat"),
            Total::Tier(index) => (format!("tier:{}", index + 1), "holdfast policy set"),
        };
        if let Some(limit_sat) = total.limit_sat(books) {
            add(&name, limit_sat, total.used_msat(books), MIDNIGHT, set_by);
        }
    }
    all
}
