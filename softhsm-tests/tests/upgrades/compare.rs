//! Compares today's answers with those that a release has given. [`EXCEPTIONS`] has each value that may differ.
//!
//! An answer may gain keys. Some answers are recorded as `keys`, because they tell of the running deployment: times, ports,
//! terms, the tip, and the texts of errors. Those must keep only their keys, types and exit code.

use serde_json::Value;

struct Exception {
    /// The release whose answers it applies to, or all.
    commit: Option<&'static str>,
    /// The end of the field's path.
    field: &'static str,
    allows: fn(then: &Value, now: &Value) -> bool,
    reason: &'static str,
}

const EXCEPTIONS: &[Exception] = &[
    Exception {
        commit: None,
        field: "/confirmations",
        allows: |then, now| then.as_u64().is_some_and(|then| *now == then + 1),
        reason: "the test mines one block",
    },
    Exception {
        commit: Some("67d0f5f"),
        field: "/htlcs",
        allows: |then, now| {
            then.as_array().is_some_and(|then| then.iter().all(|htlc| htlc["accept_height"] == 0))
                && now.as_array().is_some_and(Vec::is_empty)
        },
        reason: "0.5 listed HTLCs without block heights, which clients reject",
    },
    Exception {
        commit: Some("88b5f24"),
        field: "",
        allows: |then, now| then == "accepted" && now == "held",
        reason: "0.2 has renamed this state",
    },
    Exception {
        commit: Some("88b5f24"),
        field: "",
        allows: |then, now| then == "" && now.is_null(),
        reason: "since 0.2, an absent text is null",
    },
    Exception {
        commit: Some("88b5f24"),
        field: "/failure_reason",
        allows: |then, now| then.is_string() && now.is_string(),
        reason: "0.2 has reworded the failures",
    },
    Exception {
        commit: None,
        field: "/message",
        allows: |then, now| then.as_str().is_some_and(|then| *now == then.replace("the token ", "the macaroon ")),
        reason: "since 0.10, messages call a token a macaroon",
    },
    Exception {
        commit: None,
        field: "/message",
        allows: |then, now| {
            let remedy = "lower the amount or the fee limit, or use a macaroon with a higher --max-payment";
            then.as_str()
                .is_some_and(|then| *now == format!("{}: {remedy}", then.replace("the token ", "the macaroon ")))
        },
        reason: "since 0.10, the refusal by a macaroon's limit names its remedy",
    },
    Exception {
        commit: None,
        field: "/advice",
        allows: |then, now| {
            then.as_str().is_some_and(|then| *now == format!("{then}. A peer may also limit the size of your HTLCs"))
        },
        reason: "since 0.10, the advice for a lack of liquidity names one more cause",
    },
];

/// Adds each difference to `found`. Without `values`, only keys, types and the exit code count.
pub fn compare(commit: &str, path: &str, then: &Value, now: &Value, values: bool, found: &mut Vec<String>) {
    match (then, now) {
        (Value::Object(then), Value::Object(now)) => {
            for (key, then) in then {
                match now.get(key) {
                    Some(now) => compare(commit, &format!("{path}/{key}"), then, now, values, found),
                    None => found.push(format!("{path}/{key} is missing")),
                }
            }
        }
        (Value::Array(then), Value::Array(now)) if !values || then.len() == now.len() => {
            for (at, (then, now)) in then.iter().zip(now).enumerate() {
                compare(commit, &format!("{path}/{at}"), then, now, values, found);
            }
        }
        _ if then == now => {}
        (Value::Null, _) | (_, Value::Null) if !values => {}
        (Value::Bool(_), Value::Bool(_))
        | (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_))
            if !values && path != "/exit" => {}
        _ => {
            let mut of_release = EXCEPTIONS.iter().filter(|it| it.commit.is_none_or(|only| only == commit));
            match of_release.find(|it| path.ends_with(it.field) && (it.allows)(then, now)) {
                Some(exception) => println!("{path} differs: {}", exception.reason),
                None => found.push(format!("{path} was {then}, is {now}")),
            }
        }
    }
}
