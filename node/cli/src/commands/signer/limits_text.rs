//! The text of `holdfast signer limits show`: what is left today, the worst day, and then each limit.

use holdfast_proto::{
    node::signed,
    signer::v1::{GetStatusResponse, Limit, Loss},
};
use serde_json::json;

use crate::shown::{self, pairs, printable, table};

pub fn of(status: &GetStatusResponse) -> String {
    let mut sections = Vec::new();
    if !status.paused_by.is_empty() {
        let by = printable(&status.paused_by);
        sections.push(format!("{by} has paused signing, so nothing is spent until `holdfast signer resume`.\n"));
    }
    sections.push(section("Until midnight UTC, the limits let you spend:", &left_today(status)));
    if let Some(loss) = status.loss {
        let title = "The estimated cost of a day with a compromised replica, if the defence on chain works:";
        sections.push(section(title, &worst_day(status, loss)));
    }
    let row = |Limit { name, limit_sat, used_sat, renews, set_by }: &Limit| json!({ "name": name, "used_sat": used_sat, "limit_sat": limit_sat, "renews": renews, "set_by": set_by });
    let rows: Vec<_> = status.limits.iter().filter(|limit| !limit.is_obsolete()).map(row).collect();
    sections.push(table(&rows, &["name", "used_sat", "limit_sat", "renews", "set_by"], ""));
    sections.join("\n")
}

fn left_today(status: &GetStatusResponse) -> String {
    let allowance = if status.default_allowance { "the default daily allowance" } else { "the daily allowance" };
    let left = format!("{} ({allowance} is {})", sat(status.left_without_order_sat()), sat(status.daily_allowance_sat));
    let mut rows = vec![("without an order".to_owned(), left)];
    for limit in &status.limits {
        if let Some(operator) = limit.name.strip_prefix("orders-by:") {
            rows.push((format!("with orders by {}", printable(operator)), sat(limit.left_sat())));
        } else if let Some(tier) = limit.name.strip_prefix("tier:") {
            rows.push((format!("in tier {} of the approval policy", printable(tier)), sat(limit.left_sat())));
        }
    }
    let uncapped = match status.every_operator_may_order {
        true if rows.len() > 1 => "any other operator".to_owned(),
        true => "any operator".to_owned(),
        false => printable(&status.uncapped_operators.join(", ")),
    };
    if !uncapped.is_empty() {
        rows.push((format!("with orders by {uncapped}"), "no limit".into()));
    }
    pairs(rows)
}

fn worst_day(status: &GetStatusResponse, loss: Loss) -> String {
    let mut rows = Vec::new();
    if let Some(bound_sat) = loss.bound_sat {
        let rate = loss.defended_fee_rate_sat_per_vb;
        rows.push(("daily loss limit", format!("{}, at fees up to {rate} sat/vB", sat(bound_sat))));
        let used_sat = loss.lost_today_sat.saturating_add(loss.at_risk_sat);
        let [used, paid, in_flight] = [used_sat, loss.lost_today_sat, loss.at_risk_sat].map(sat);
        rows.push((
            "of that, in use",
            format!("{used}: {paid} paid in fees or without an order, {in_flight} in flight"),
        ));
    } else {
        rows.push(("daily loss limit", "not set, so the daily limits below take its place".into()));
    }
    if let Some(closing_cost_sat) = loss.closing_cost_sat {
        let places = loss.channel_places.map(|all| format!(", with {} of {all} channel places free", loss.free_places));
        rows.push(("closing cost", sat(closing_cost_sat) + &places.unwrap_or_default()));
        rows.push(("daily order limits", sat(loss.capped_orders_sat)));
    }
    rows.push(("worst day", sat(loss.worst_day_sat)));
    rows.push(("on top of that", status.on_top_of_worst_day().unwrap_or_default()));
    pairs(rows)
}

fn section(title: &str, lines: &str) -> String {
    format!("{title}\n  {}\n", lines.trim_end().replace('\n', "\n  "))
}

fn sat(amount: u64) -> String {
    shown::sat(signed(amount))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_begins_with_what_is_left_of_the_allowance_the_bound_and_each_cap() {
        let limit = |name: &str| Limit { name: name.into(), limit_sat: 900, used_sat: 200, ..Default::default() };
        for (risk_budget_used_sat, left_sat) in [(10, 40), (95, 5), (101, 0)] {
            let loss =
                Loss { bound_sat: Some(200), risk_budget_sat: Some(100), risk_budget_used_sat, ..Default::default() };
            let text = of(&GetStatusResponse {
                daily_allowance_sat: 50,
                spent_today_sat: 10,
                loss: Some(loss),
                limits: ["exposed-deposits", "unordered-payments", "orders-by:shop"].map(limit).into(),
                uncapped_operators: vec!["ann".into()],
                ..Default::default()
            });
            let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
            let start = format!(
                "Until midnight UTC, the limits let you spend: without an order {left_sat}sat (the daily allowance is \
                 50sat) with orders by shop 700sat with orders by ann no limit"
            );
            assert!(words.starts_with(&start) && words.contains("orders-by:shop 200sat 900sat"), "{text}");
            assert!(!["lost", "exposed", "unordered"].iter().any(|word| text.contains(word)), "{text}");
        }
    }
}
