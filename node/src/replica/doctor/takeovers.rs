//! Names the step at which a standby's takeovers keep failing.

use std::time::{Duration, Instant};

use holdfast_doctor::Check;
use holdfast_proto::node::v1::{Finding, FindingSeverity::Outage};
use holdfast_store::leader::FailedTakeover;

/// Single failures are normal, for example when a standby leaves the lock to a fitter one.
const REPEATED: u32 = 3;
/// While nobody leads, a standby fails again within this time, even if its slowest step runs into its deadline.
const RECENT: Duration = Duration::from_secs(45);

const TAKEOVER_FAILS: Check = Check {
    name: "takeover-fails",
    severity: Outage,
    risk: "payments wait until a replica leads",
    remedy: "repair the part that the failed step names, or this replica's connection to it",
};

/// The takeovers that have failed in a row, since the last one that any replica has completed.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct FailedTakeovers(Option<Series>);

#[derive(Clone, Debug)]
struct Series {
    term: u64,
    count: u32,
    last: FailedTakeover,
    last_at: Instant,
}

impl FailedTakeovers {
    /// `term` is the database's newest.
    pub(in crate::replica) fn note(&mut self, failed: FailedTakeover, term: u64, now: Instant) {
        let count = self.current(term, now).map_or(0, |series| series.count).saturating_add(1);
        self.0 = Some(Series { term, count, last: failed, last_at: now });
    }

    pub(super) fn judge(&self, us: &str, term: u64, now: Instant) -> Option<Finding> {
        let Series { count, last, .. } = self.current(term, now)?;
        // Without the count, so that the finding stays the same while its cause does.
        (*count >= REPEATED).then(|| TAKEOVER_FAILS.found(us, format!("it wins the lock again and again, but {last}")))
    }

    fn current(&self, term: u64, now: Instant) -> Option<&Series> {
        self.0.as_ref().filter(|series| series.term == term && now < series.last_at + RECENT)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_store::leader::TakeoverStep;

    use super::*;

    #[test]
    fn p10_repeated_failures_are_an_outage_that_names_the_step_until_a_replica_leads() {
        let failed = FailedTakeover { step: TakeoverStep::RaiseTerm, why: "no answer in 40 s".into() };
        let mut failures = FailedTakeovers::default();
        let now = Instant::now();
        for _ in 0..REPEATED {
            assert_eq!(failures.judge("replica a", 7, now), None);
            failures.note(failed.clone(), 7, now);
        }
        let found = failures.judge("replica a", 7, now).unwrap();
        assert_eq!(found.severity(), Outage);
        assert!(found.finding.ends_with("while raising the term in Postgres: no answer in 40 s"), "{found:?}");
        assert_eq!(failures.judge("replica a", 8, now), None, "another replica has taken over");
        assert_eq!(failures.judge("replica a", 7, now + RECENT), None, "the leader has its lock again");
        failures.note(failed, 8, now);
        assert_eq!(failures.judge("replica a", 8, now), None, "failures of an earlier term do not count");
    }
}
