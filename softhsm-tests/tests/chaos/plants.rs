//! Violations that are planted into a real history, to show that the judge finds them.

use std::time::Duration;

use holdfast_local::books::Booked;
use serde_json::{Value, json};

use crate::chaos::{
    faults::{Fault, Group, Harm, Victim},
    history::{History, Mode, Records, Strike},
    judge::{RESUMES, judge},
};

type Plant = fn(&mut History);

/// `history` must be free of violations.
pub fn all_are_found(history: &History) {
    let plants: [(&str, &str, Plant); 22] = [
        ("run", "no fault", |history| history.strikes.clear()),
        ("run", "no payment", |history| {
            // In any other mode, a history without faults fails for that reason first.
            history.mode = Mode::Calm;
            records(history).books.payments.clear();
        }),
        ("progress", "alice did not pay bob", |history| {
            history.ended += RESUMES * 2;
            history.lanes.retain(|(from, to)| from == "alice" && to == "bob");
        }),
        ("pauses", "for 16.0s", |history| stand_still(history, Victim::Busy, Harm::Kill)),
        ("health", "each of the signers is killed", |history| {
            stand_still(history, Victim::All, Harm::Kill);
            history.claims.push(history.ended..history.ended);
        }),
        ("stability", "without need", |history| {
            stand_still(history, Victim::Busy, Harm::SlowDown);
            history.restarts.push((history.ended, "the leader has ended".into()));
        }),
        ("stability", "a takeover", |history| {
            history.strikes.clear();
            history.restarts.clear();
            records(history).commits.push((u64::MAX, 0));
        }),
        ("books", "must report", |history| success(history, "ours", "alice").ends.clear()),
        ("books", "must report", |history| success(history, "ours", "bob").ends = vec![false]),
        ("books", "must have received", |history| success(history, "alice", "ours").arrived_msat.clear()),
        ("books", "must have received", |history| success(history, "ours", "bob").arrived_msat.extend_from_within(..)),
        ("books", "must have", |history| *records(history).books.after.totals.get_mut("ours").unwrap() -= 1),
        ("books", "were closed", |history| records(history).books.closed.push("by the peer".into())),
        ("finality", "paid, then open", |history| {
            history.states.0.values_mut().find(|states| states.contains(&"paid".into())).unwrap().push("open".into());
        }),
        ("channels", "spent", |history| records(history).spent_fundings.push("an outpoint".into())),
        ("commits", "follows", |history| records(history).commits.push((0, 1))),
        ("commits", "follows", |history| records(history).commits.last_mut().unwrap().1 += 2),
        ("signatures", "term 0 after", |history| repeat_revocation(history, "term", json!(0))),
        ("signatures", "refused", |history| repeat_revocation(history, "rule", json!("balance"))),
        ("signatures", "refused", |history| repeat_revocation(history, "rule", json!("holder-revoked"))),
        ("signatures", "was revoked", |history| repeat_revocation(history, "call", json!("sign-holder-commitment"))),
        ("panics", "panicked", |history| records(history).panics.push("thread 'main' panicked".into())),
    ];
    for (number, (invariant, says, plant)) in plants.into_iter().enumerate() {
        let mut planted = History { mode: Mode::Timed, ..history.clone() };
        plant(&mut planted);
        let found = judge(&planted);
        let is_it = |violation: &String| violation.starts_with(invariant) && violation.contains(says);
        assert!(found.iter().any(is_it), "plant {number} must violate {invariant} with {says:?}, found {found:?}");
    }
}

/// Appends a fault of the signers, in which nobody pays for 16 seconds.
fn stand_still(history: &mut History, victim: Victim, harm: Harm) {
    let began = history.sent.iter().map(|sent| sent.ended - history.began).fold(history.ended, Duration::max);
    history.ended = began + Duration::from_secs(16);
    let fault = Fault::Part(Group::Signers, victim, harm);
    history.strikes.push(Strike { fault, victims: String::new(), time: began..history.ended });
}

fn records(history: &mut History) -> &mut Records {
    history.records.as_mut().unwrap()
}

fn success<'a>(history: &'a mut History, from: &str, to: &str) -> &'a mut Booked {
    let mut all = records(history).books.payments.iter_mut();
    all.find(|Booked { sent, .. }| sent.from == from && sent.to == to && sent.outcome.is_success()).unwrap()
}

/// Appends the journal's last revocation with one value changed.
fn repeat_revocation(history: &mut History, key: &str, value: Value) {
    let journal = &mut records(history).journal;
    let last = journal.iter().rfind(|entry| entry["call"] == "release-commitment-secret" && entry["rule"].is_null());
    let mut entry = last.unwrap().clone();
    entry[key] = value;
    journal.push(entry);
}
