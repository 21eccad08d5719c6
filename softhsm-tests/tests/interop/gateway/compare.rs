//! Compares answers field by field. docs/reference/lnd-api.md explains the differences that are allowed here.

use serde_json::Value;

use super::requests::Answer;

/// These are the same at both, because the requests are. Other fields must only be both set, or both empty.
const EQUAL: &str = "failure.code failure_source_index \
    chain network state settled memo value value_msat amt_paid amt_paid_sat amt_paid_msat amt_msat \
    description_hash expiry num_satoshis num_msat value_sat fee_msat fee_sat status failure_reason capacity active \
    total_amt_msat amt_to_forward_msat is_keysend synced_to_chain commitment_type close_type close_initiator \
    incoming stage pending_htlcs.amount chan_status_flags";
/// The gateway does not know these, and leaves them empty.
const UNKNOWN: &str = "dust_limit_sat max_accepted_htlcs \
    remote_constraints.csv_delay attempt_id hops.chan_capacity hops.chan_id \
    hops.expiry total_time_lock htlc_index funding_expiry_blocks bytes_recv \
    bytes_sent ping_time flap_count last_flap_ns num_forwarding_packages";
/// The node forgets these when a channel closes, and LND when the close confirms.
const FORGOTTEN: &str = "local_chan_reserve_sat remote_chan_reserve_sat";
/// These depend on the node's settings, on its part in the channel, or on chance.
const OWN: &str = "lifetime uptime total_satoshis_sent total_satoshis_received sat_sent sat_recv \
    uris initiator inbound output_index fee_per_mil fee_rate address_type";
/// Further differences, by answer.
const DIFFERENT: &[(&str, &str)] = &[
    ("payment without a route", "failure_reason"),
    ("held invoice", "htlcs.chan_id"),
    ("cancelled invoice", "amt_paid amt_paid_sat amt_paid_msat htlcs.chan_id"),
];

pub fn differences(ours: &[Answer], lnds: &[Answer]) -> Vec<String> {
    assert_eq!(ours.len(), lnds.len());
    let mut found = Vec::new();
    for (ours, lnds) in ours.iter().zip(lnds) {
        let message =
            |answer: &Answer| answer.body.get("error").unwrap_or(&answer.body)["message"].as_str().map(str::to_owned);
        // LND has one status for most errors, and puts its own details around their texts.
        let is_alike = ours.status == lnds.status || lnds.status == 500 && ours.status / 100 == 4;
        match (message(ours), message(lnds)) {
            (None, None) if is_alike => walk(&ours.to, "", &ours.body, &lnds.body, &mut found),
            (Some(our_text), Some(text)) if is_alike && text.contains(&our_text) => {}
            _ => found
                .push(format!("{}: {} {}, but LND: {} {}", ours.to, ours.status, ours.body, lnds.status, lnds.body)),
        }
    }
    found
}

fn walk(answer: &str, path: &str, ours: &Value, lnds: &Value, found: &mut Vec<String>) {
    let is_in = |fields: &str| fields.split_whitespace().any(|field| path.ends_with(&format!(".{field}")));
    let is_unknown = is_in(UNKNOWN) || is_in(FORGOTTEN) && answer == "own close, unconfirmed";
    if is_in(OWN) || is_unknown && !form(ours).1 || DIFFERENT.iter().any(|(to, it)| *to == answer && is_in(it)) {
        return;
    }
    match (ours, lnds) {
        // Its keys are the features of the node.
        (Value::Object(_), Value::Object(_)) if is_in("features") => {}
        (Value::Object(ours), Value::Object(lnds)) => {
            for (key, value) in ours {
                match lnds.get(key) {
                    Some(lnds) => walk(answer, &format!("{path}.{key}"), value, lnds, found),
                    None => found.push(format!("{answer}: LND has no {path}.{key}")),
                }
            }
        }
        (Value::Array(ours), Value::Array(lnds)) if !ours.is_empty() && !lnds.is_empty() => {
            // The two nodes have other coins and peers, so each entry must be like one of LND's.
            for ours in ours {
                let against = |lnds| {
                    let mut found = Vec::new();
                    walk(answer, path, ours, lnds, &mut found);
                    found
                };
                found.extend(lnds.iter().map(against).min_by_key(Vec::len).unwrap_or_default());
            }
        }
        _ if is_in(EQUAL) && ours != lnds || form(ours) != form(lnds) => {
            found.push(format!("{answer}: {path} is {ours}, but LND's is {lnds}"));
        }
        _ => {}
    }
}

/// The type, and whether the value is set.
fn form(value: &Value) -> (&'static str, bool) {
    match value {
        Value::Null => ("object", false),
        Value::Object(_) => ("object", true),
        Value::Bool(is_set) => ("bool", *is_set),
        Value::Number(number) => ("number", number.as_f64() != Some(0.0)),
        Value::String(text) => ("text", !matches!(text.as_str(), "" | "0")),
        Value::Array(list) => ("list", !list.is_empty()),
    }
}
