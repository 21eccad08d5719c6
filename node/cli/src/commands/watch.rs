//! `holdfast watch`: shows events as they happen, from any replica. If the connection breaks, it continues at the next
//! replica after the last event that was shown, so that none is missed or shown twice.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    str::FromStr,
};

use holdfast_client::{Problem, Step};
use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1::{self, EventTopic};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    cluster::{explain, explain_problem},
    failure::Failure,
    settings::Settings,
    shown::{self, msat, printable},
    values::word,
};

#[derive(Clone, Debug, clap::Args)]
pub struct Watch {
    /// Start after the event with this cursor, or with the `oldest` event [default: only new events]
    #[arg(long, value_name = "CURSOR")]
    pub from: Option<From>,
    /// Show only `payment`, `channel`, `forward`, `onchain`, `deposit`, `withdrawal`, `order`, `import` or `leader` events; may be repeated
    #[arg(long = "topic", value_name = "TOPIC", value_parser = word::<EventTopic>)]
    pub topics: Vec<EventTopic>,
    /// Exit after this many events
    #[arg(long, value_name = "EVENTS", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum From {
    Oldest,
    Behind(i64),
}

impl FromStr for From {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        match s {
            "oldest" => Ok(Self::Oldest),
            cursor => cursor.parse().map(Self::Behind).map_err(|_| "must be a cursor or `oldest`".into()),
        }
    }
}

/// Shows events until `out` is closed or the limit is reached. If no replica answers, it fails after the timeout; once
/// a replica has answered, it waits forever.
pub async fn run(settings: &Settings, args: &Watch, json: bool, out: &mut impl Write) -> Result<(), Failure> {
    let mut cursor = match args.from {
        Some(From::Behind(cursor)) => Some(cursor),
        _ => None,
    };
    let topics = args.topics.iter().map(|topic| (*topic).into()).collect();
    let request = v1::WatchEventsRequest { after: cursor, from_oldest: args.from == Some(From::Oldest), topics };
    let mut watch = holdfast_client::Watch::new(settings.replicas(), request);
    let patience_ends = Instant::now() + settings.patience;
    let (mut served, mut left, mut lost) = (false, args.count.unwrap_or(u64::MAX), BTreeMap::new());
    while left > 0 {
        match watch.step().await.map_err(|cause| explain(&cause))? {
            Step::Opened { endpoint } => {
                if served {
                    note(&format!("watching {endpoint}"));
                }
                served = true;
                lost.clear();
            }
            Step::Message(message) => {
                cursor = Some(message.cursor);
                left -= u64::from(message.event.is_some());
                match show(message, json, out) {
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
                    shown => shown.map_err(|error| Failure::new(Exit::Io, error.to_string()))?,
                }
            }
            Step::Lost { endpoint, problem } => {
                if served && lost.is_empty() {
                    let cursor = cursor.map(|cursor| format!(" after {cursor}")).unwrap_or_default();
                    note(&format!("{endpoint}: {}; continuing elsewhere{cursor}", why(&endpoint, &problem)));
                }
                lost.insert(endpoint, problem);
                let has_asked_all = settings.endpoints.iter().all(|endpoint| lost.contains_key(endpoint.as_str()));
                if !served && has_asked_all && Instant::now() >= patience_ends {
                    return Err(nobody_serves(&lost));
                }
            }
        }
    }
    Ok(())
}

fn nobody_serves(lost: &BTreeMap<String, Problem>) -> Failure {
    let answers = lost.values().any(|problem| matches!(problem, Problem::Status(_)) && problem.is_answer());
    let mut message = if answers { "no replica can show events" } else { "no replica answers" }.to_owned();
    for (endpoint, problem) in lost {
        message += &format!("\n  {endpoint}: {}", why(endpoint, problem));
    }
    Failure::new(Exit::Unavailable, message).hint(if answers {
        "events are in Postgres: /readyz of each replica says which part is unavailable"
    } else {
        "check that the replicas are running, and that these are their API addresses"
    })
}

/// Why a replica streams no events.
fn why(endpoint: &str, problem: &Problem) -> String {
    match problem {
        Problem::Status(_) => explain_problem(endpoint, problem).message,
        _ => problem.to_string(),
    }
}

/// Writes a note for people to stderr, because programs read standard output.
fn note(text: &str) {
    // If this cannot be written, there is nowhere left to report it.
    let _ = writeln!(io::stderr(), "{text}");
}

fn show(message: v1::WatchEventsResponse, json: bool, out: &mut impl Write) -> io::Result<()> {
    let line = match (message.event, json) {
        (Some(event), true) => as_json(&event).to_string(),
        (Some(event), false) => as_text(&event),
        // Tells programs where to continue if they are stopped before the first event.
        (None, true) => json!({ "cursor": message.cursor }).to_string(),
        (None, false) => return Ok(()),
    };
    writeln!(out, "{line}").and_then(|()| out.flush())
}

fn as_json(event: &v1::Event) -> Value {
    let event = shown::json(event);
    let text = |name: &str| event[name].as_str().unwrap_or_default();
    let subjects =
        ["payment", "channel", "forward", "transaction", "leader", "deposit", "order", "withdrawal", "imported"];
    let mut subject = subjects.iter().map(|name| event[name].clone()).find(Value::is_object).unwrap_or_default();
    if let Some(payment) = subject.as_object_mut().filter(|_| event["payment"].is_object()) {
        // Events omit these fields, and `null` would say that they have no value.
        payment.retain(|name, _| !["invoice", "offer", "refund", "metadata", "parts"].contains(&name.as_str()));
    }
    let topic = text("topic");
    let what = text("kind").strip_prefix(topic).unwrap_or_default().trim_start_matches('-');
    json!({
        "cursor": event["sequence"],
        "commit_time": event["commit_time"],
        "topic": topic,
        "event": what,
        "subject": subject,
    })
}

fn as_text(event: &v1::Event) -> String {
    let event = as_json(event);
    let subject = &event["subject"];
    let text = |name: &str| subject[name].as_str().unwrap_or_default();
    let amount = |name: &str| subject[name].as_i64().map_or_else(|| "any amount".to_owned(), msat);
    let note = |name: &str| if text(name).is_empty() { String::new() } else { format!(" ({})", text(name)) };
    let about = match event["topic"].as_str().unwrap_or_default() {
        "payment" => {
            let (label, reason) = (note("label"), note("failure_reason"));
            format!("{} {} {}{label}{reason}", text("direction"), amount("amount_msat"), text("payment_id"))
        }
        "channel" if text("close_reason").is_empty() => format!("{} with {}", text("channel_id"), text("counterparty")),
        "channel" => format!("{}{}", text("channel_id"), note("close_reason")),
        "forward" => format!("{}, earned {}", amount("amount_msat"), amount("fee_msat")),
        "withdrawal" => format!("{}{}{}", text("idempotency_key"), note("txid"), note("reason")),
        "order" => text("order_id").to_owned(),
        "import" => format!("indexes {} to {}", subject["first_settle_index"], subject["last_settle_index"]),
        "onchain" => text("txid").to_owned(),
        "deposit" => format!(
            "{} to {}{} by {}, {} confirmations",
            shown::sat(subject["amount_sat"].as_i64().unwrap_or(0)),
            text("address"),
            note("label"),
            text("outpoint"),
            subject["confirmations"]
        ),
        "leader" => format!("{} in term {}", text("replica"), subject["term"]),
        _ => String::new(),
    };
    let word = |name: &str| event[name].as_str().unwrap_or_default();
    let line = format!("{}  {}  {} {}  {about}", word("commit_time"), event["cursor"], word("topic"), word("event"));
    // Text from peers and operators must not end the line or move the terminal's cursor.
    let line: String = line.trim_end().chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    printable(&line)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::node::timestamp;

    use super::*;

    fn event(kind: v1::EventKind, topic: EventTopic, subject: v1::event::Subject) -> v1::Event {
        v1::Event {
            sequence: 17,
            commit_time: Some(timestamp(1_700_000_000_000)),
            topic: topic.into(),
            kind: kind.into(),
            subject: Some(subject),
        }
    }

    #[test]
    fn a_line_stays_a_line() {
        let payment = v1::Payment {
            direction: v1::PaymentDirection::Outbound.into(),
            amount_msat: Some(5_000_000),
            payment_id: "ab".repeat(32),
            label: "rent\u{1b}[2J\nApril".into(),
            ..Default::default()
        };
        let subject = v1::event::Subject::Payment(payment);
        let line = as_text(&event(v1::EventKind::PaymentSucceeded, EventTopic::Payment, subject));
        assert!(line.starts_with("2023-11-14T22:13:20Z  17  payment succeeded  outbound 5000sat "), "{line}");
        assert!(line.ends_with("(rent [2J April)"), "{line}");
    }

    #[test]
    fn an_event_has_a_topic_a_name_and_a_subject() {
        let deposit = v1::DepositEvent { amount_sat: 5, ..Default::default() };
        let subject = v1::event::Subject::Deposit(deposit);
        let json = as_json(&event(v1::EventKind::DepositTakenBack, EventTopic::Deposit, subject));
        assert_eq!((&json["topic"], &json["event"]), (&json!("deposit"), &json!("taken-back")));
        assert_eq!((&json["cursor"], &json["subject"]["amount_sat"]), (&json!(17), &json!(5)));
    }
}
