//! Tells the operator what the signers' limits let the node do in a day, and estimates what an attack costs.

use holdfast_proto::{
    closing::{DEFENDED_SAT_PER_VB, MAX_COMMITMENT_FEE_SAT, Prices},
    shares::{self, Budgets, DAILY_FEES_SAT, ESTIMATE},
};
use toml::{Table, Value};

use super::{
    keys::whole_number,
    settings::find,
    standard::{CHANNEL_PLACES, REPAID_BOUNDS},
};

/// Returns the lines for a signer with these settings, or none if they leave the bound to the signer.
pub fn notes(settings: &Table) -> Vec<String> {
    let rule = |name: &str| find(settings, &format!("rules.{name}")).and_then(whole_number);
    let Some(bound_sat) = rule("max_daily_loss_sat") else { return vec![] };
    let allowance_sat = shares::of(bound_sat, shares::ALLOWANCE);
    let bound = format!(
        "the daily loss limit is {bound_sat}sat, and lets the node pay {allowance_sat}sat a day without an order"
    );

    let fees_sat = [
        rule("onchain_daily_fee_sat").unwrap_or(DAILY_FEES_SAT[0]),
        rule("onchain_daily_deadline_fee_sat").unwrap_or(DAILY_FEES_SAT[1]),
    ];
    let at_once_sat = Budgets::of(bound_sat, fees_sat).forwards_sat(allowance_sat);
    let daily_sat = rule("daily_repayments_sat").unwrap_or(bound_sat.saturating_mul(REPAID_BOUNDS));
    let forwards =
        format!("it can forward {at_once_sat}sat at a time, and {}sat in a day", daily_sat.saturating_add(at_once_sat));

    let caps = settings.get("daily_orders_sat").and_then(Value::as_table).into_iter().flat_map(Table::values);
    let caps_sat = caps.filter_map(whole_number).fold(0, u64::saturating_add);
    let places = rule("channel_places").unwrap_or(CHANNEL_PLACES.unsigned_abs());
    let rate = rule("defended_fee_rate_sat_per_vb").and_then(|rate| rate.try_into().ok());
    let fee_sat = rule("max_commitment_fee_sat").unwrap_or(MAX_COMMITMENT_FEE_SAT);
    let closes_sat = Prices::at(rate.unwrap_or(DEFENDED_SAT_PER_VB)).places_sat(places, fee_sat);
    let sat = bound_sat.saturating_add(closes_sat).saturating_add(caps_sat);
    let worst_day = format!(
        "the worst day with a hijacked replica is {sat}sat: the daily loss limit, {closes_sat}sat to close {places} \
         channels of peers, and {caps_sat}sat of daily order limits. The closes of your other channels and the \
         watchtower reserve come on top: `holdfast signer limits show` adds them"
    );
    vec![bound, forwards, format!("{worst_day}. This is {ESTIMATE}")]
}
