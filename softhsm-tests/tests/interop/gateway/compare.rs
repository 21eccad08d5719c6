//! Compares our answers with LND's, field by field. [`EXCEPTIONS`] has each field that may differ, and the reason.

use serde_json::Value;

use super::requests::Answer;

/// These are the same at both, because the requests are. Other fields have the keys, ids, times and balances of two
/// different nodes, so they must only be both set, or both empty. `states.rs` compares the figures of one shared channel.
const EQUAL: &str = "failure.code failure_source_index \
    chain network state settled memo value value_msat amt_paid amt_paid_sat amt_paid_msat amt_msat \
    description_hash expiry num_satoshis num_msat value_sat fee_msat fee_sat status failure_reason capacity active \
    total_amt_msat amt_to_forward_msat is_keysend synced_to_chain commitment_type close_type close_initiator \
    incoming stage pending_htlcs.amount chan_status_flags accept_height mpp_total_amt_msat";

const SWEEP_TERMS: &str = "budget deadline_height maturity_height witness_type";

/// Which difference an exception allows.
enum May {
    /// Ours may be empty or absent where LND's is set.
    BeEmpty,
    /// The same, only in the answer with this name.
    BeEmptyIn(&'static str),
    Differ,
    /// It may differ in the answer with this name.
    DifferIn(&'static str),
}

/// The ends of the fields' paths, what they may do, and why.
const EXCEPTIONS: &[(&str, May, &str)] = &[
    ("dust_limit_sat max_accepted_htlcs remote_constraints.csv_delay", May::BeEmpty, "LDK does not report these terms"),
    ("funding_expiry_blocks", May::BeEmpty, "LDK does not report when a peer may forget an unconfirmed channel"),
    ("num_forwarding_packages attempt_id", May::BeEmpty, "they count records of LND's database"),
    ("htlc_index", May::BeEmpty, "LDK does not report the id of an HTLC that pays an invoice"),
    ("hops.chan_capacity hops.expiry total_time_lock", May::BeEmpty, "the node does not store these with a route"),
    ("route.source_pub_key", May::BeEmpty, "the route of a payment always begins at the node"),
    ("onion_message_stats", May::BeEmpty, "the node does not count onion messages for each peer"),
    ("master_key_birthday_timestamp", May::BeEmpty, "the node does not report the age of its seed"),
    ("hops.chan_id", May::BeEmpty, "the node records a payment's routes a moment after its success"),
    ("bytes_recv bytes_sent ping_time", May::BeEmpty, "the fronts hold the connections, and do not report these"),
    ("flap_count last_flap_ns", May::BeEmpty, "the node keeps no history of connections"),
    ("graph_cache_status", May::BeEmpty, "it describes a cache of LND's database"),
    ("commitments", May::BeEmpty, "LDK does not report the commitments that could close a channel"),
    ("resolutions", May::BeEmpty, "the node books the claims of a closed channel in its ledger instead"),
    ("failure.height", May::BeEmpty, "the node stores only a failure's code and source"),
    ("peers.errors", May::BeEmpty, "the node only logs a peer's errors"),
    ("commit_hash", May::BeEmpty, "it names a commit of LND's source"),
    ("custom_channel_data", May::BeEmpty, "it is for LND's overlay channels, which the node does not have"),
    ("first_hop_custom_records", May::BeEmpty, "LND adds an experimental signal to its HTLCs, and LDK sends none"),
    (SWEEP_TERMS, May::BeEmptyIn("anchor"), "the node reports only a sweep's output and amount"),
    (SWEEP_TERMS, May::BeEmptyIn("HTLC"), "the node reports only a sweep's output and amount"),
    ("features", May::Differ, "each implementation has its own"),
    ("lifetime uptime", May::Differ, "they are 0 in a channel's first second"),
    (
        "total_satoshis_sent total_satoshis_received sat_sent sat_recv",
        May::Differ,
        "one node sends what the other gets",
    ),
    ("initiator inbound", May::Differ, "only one of the two has opened the channel, or the connection"),
    ("output_index", May::Differ, "an output is the first by chance"),
    ("uris fee_per_mil fee_rate address_type", May::Differ, "the nodes' default settings differ"),
    (
        "local_chan_reserve_sat remote_chan_reserve_sat",
        May::BeEmptyIn("own close, unconfirmed"),
        "the node forgets these when a channel closes, and LND when the close confirms",
    ),
    ("failure_reason", May::DifferIn("payment without a route"), "LND blames its balance, and the node the route"),
    ("htlcs.chan_id", May::BeEmptyIn("held invoice"), "the node records the parts only when it claims them"),
    ("htlcs.chan_id", May::BeEmptyIn("cancelled invoice"), "the node records the parts only when it claims them"),
    (
        "amt_paid amt_paid_sat amt_paid_msat",
        May::BeEmptyIn("cancelled invoice"),
        "LND counts money that it has returned",
    ),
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
    let exception = EXCEPTIONS.iter().filter(|(fields, ..)| is_in(fields)).find(|(_, may, _)| match may {
        May::BeEmpty => !form(ours).1,
        May::BeEmptyIn(name) => *name == answer && !form(ours).1,
        May::Differ => form(ours).0 == form(lnds).0,
        May::DifferIn(name) => *name == answer,
    });
    if let Some((.., reason)) = exception {
        if ours != lnds {
            println!("  {answer}: {path} is {:.40}, and LND's {:.40}: {reason}", ours.to_string(), lnds.to_string());
        }
        return;
    }
    match (ours, lnds) {
        (Value::Object(ours), Value::Object(lnds)) => {
            for (key, value) in ours {
                match lnds.get(key) {
                    Some(lnds) => walk(answer, &format!("{path}.{key}"), value, lnds, found),
                    None => found.push(format!("{answer}: LND has no {path}.{key}")),
                }
            }
            // A client reads a field that we lack as empty.
            let is_set = |value: &Value| form(value).1 && value.as_object().is_none_or(|map| !map.is_empty());
            for (key, lnds) in lnds.iter().filter(|(key, value)| !ours.contains_key(*key) && is_set(value)) {
                walk(answer, &format!("{path}.{key}"), &Value::Null, lnds, found);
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
