//! Checks a history. Each violation begins with the name of the invariant.

use std::{ops::Range, time::Duration};

use anyhow::{Result, bail, ensure};
use holdfast_softhsm_tests::signers::check_journal;

use crate::chaos::history::{History, Mode, Records, overlap};

/// Whenever enough parts are healthy, each lane pays within this time.
pub const RESUMES: Duration = Duration::from_secs(60);
/// The deadline of P10, for payments to flow again and for the node to report an outage.
pub const PROMISED: Duration = Duration::from_secs(15);

pub fn judge(history: &History) -> Vec<String> {
    let mut verdicts = vec![("run", run(history)), ("progress", progress(history))];
    verdicts.push(("stability", takeovers(history)));
    verdicts.push(("finality", none("changed final states", &history.states.reversed())));
    if let Some(records) = &history.records {
        verdicts.extend([
            ("books", records.books.check().map(drop)),
            ("channels", none("spent funding outputs", &records.spent_fundings)),
            ("commits", commits(records)),
            ("signatures", signatures(history, records)),
            ("panics", none("in the logs", &records.panics)),
        ]);
    }
    let violations = verdicts.into_iter().filter_map(|(name, verdict)| Some(format!("{name}: {:#}", verdict.err()?)));
    violations.chain(judge_episodes(history)).collect()
}

/// Returns the violations that are certain as soon as their episode is over.
pub fn judge_episodes(history: &History) -> Vec<String> {
    let mut violations = needless_ends(history);
    if history.mode == Mode::Timed {
        violations.extend(pauses(history));
        violations.extend(health(history));
    }
    violations
}

/// A run without faults or payments proves nothing.
fn run(history: &History) -> Result<()> {
    none("errors", &history.errors)?;
    ensure!(history.mode == Mode::Calm || !history.strikes.is_empty(), "there was no fault");
    let paid = history.records.as_ref().is_some_and(|records| !records.books.payments.is_empty());
    ensure!(paid, "the books have no payment");
    Ok(())
}

fn progress(history: &History) -> Result<()> {
    for ((from, to), gaps) in history.gaps() {
        if let Some(gap) = gaps.iter().find(|gap| history.unexcused(gap) > RESUMES) {
            bail!("{from} did not pay {to} in {gap:.0?}, although enough parts were healthy");
        }
    }
    Ok(())
}

/// P10: if healthy parts are enough to pay, payments flow again in time. That counts from the latest fault, or from the
/// end of an outage.
fn pauses(history: &History) -> Vec<String> {
    let mut late = Vec::new();
    for ((from, to), gaps) in history.gaps() {
        for gap in gaps.into_iter().filter(|gap| gap.end - gap.start > PROMISED) {
            let mut strikes = history.strikes.iter().filter(|strike| overlap(&strike.time, &gap));
            let began = strikes.clone().map(|strike| strike.time.start).fold(gap.start, Duration::max);
            let pause = history.unexcused(&(began..gap.end));
            if pause > PROMISED && !strikes.any(|strike| strike.fault.waits_for_others()) {
                late.push(format!("pauses: {from} did not pay {to} for {pause:.1?}, until {:.0?}", gap.end));
            }
        }
    }
    late
}

/// P10: while payments cannot flow, the node says so.
fn health(history: &History) -> Vec<String> {
    let gaps: Vec<_> = history.gaps().into_values().flatten().collect();
    let mut untrue = Vec::new();
    for outage in history.strikes.iter().filter(|strike| !strike.fault.is_survivable()) {
        let is_untrue = |claim: &&Range<Duration>| {
            let has_lasted = |time: &Range<Duration>| time.start + PROMISED <= claim.start && claim.end <= time.end;
            has_lasted(&outage.time) && gaps.iter().any(has_lasted)
        };
        if let Some(claim) = history.claims.iter().find(is_untrue) {
            untrue.push(format!("health: the node claimed to be well at {:.0?}, when {}", claim.start, outage.fault));
        }
    }
    untrue
}

/// P7: without a fault that calls for it, no program ends.
fn needless_ends(history: &History) -> Vec<String> {
    let mut needless = Vec::new();
    for (at, ended) in &history.restarts {
        // The faults of an episode are repaired together.
        let repair = history.strikes.iter().rfind(|strike| strike.time.start <= *at).map(|strike| strike.time.end);
        let mut episode = history.strikes.iter().filter(|strike| Some(strike.time.end) == repair);
        if episode.all(|strike| strike.fault.is_mild()) {
            needless.push(format!("stability: at {at:.0?}, {ended} without need"));
        }
    }
    needless
}

/// P7: without a fault that calls for it, no standby takes over.
fn takeovers(history: &History) -> Result<()> {
    if let Some(Records { commits, .. }) = &history.records
        && history.strikes.iter().all(|strike| strike.fault.is_mild())
    {
        ensure!(commits.windows(2).all(|pair| pair[0].0 == pair[1].0), "there was a takeover");
    }
    Ok(())
}

/// No leader commits after its successor, and none skips a batch. It may repeat one whose answer was lost.
fn commits(records: &Records) -> Result<()> {
    ensure!(!records.commits.is_empty(), "Postgres has recorded none");
    for pair in records.commits.windows(2) {
        let ((term, sequence), next) = (pair[0], pair[1]);
        let follows = next == (term, sequence) || next == (term, sequence + 1) || (next.0 > term && next.1 == 0);
        ensure!(follows, "batch {next:?} follows {:?}", pair[0]);
    }
    Ok(())
}

/// The signers serve no leader after its successor, refuse nothing honest, and never both sign and revoke a commitment.
fn signatures(history: &History, records: &Records) -> Result<()> {
    let signed = records.journal.iter().filter(|entry| entry["rule"].is_null());
    let terms: Vec<_> = signed.filter_map(|entry| entry["term"].as_u64()).collect();
    if let Some(pair) = terms.windows(2).find(|pair| pair[1] < pair[0]) {
        bail!("the signers served term {} after term {}", pair[1], pair[0]);
    }
    let shifts = history.strikes.iter().any(|strike| strike.fault.is_jump());
    check_journal(&records.journal, if shifts { &["term", "order"] } else { &["term"] })
}

fn none(what: &str, found: &[String]) -> Result<()> {
    ensure!(found.is_empty(), "{what}: {}", found.join("\n"));
    Ok(())
}
