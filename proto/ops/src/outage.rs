//! Reports a lasting failure without flooding the log: when it starts, every half minute while it lasts, and when it
//! ends.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const AGAIN_AFTER: Duration = Duration::from_secs(30);

/// Decides which failures of one dependency are worth a log line. Failures that come and go within half a minute get
/// one line together.
#[derive(Debug, Default)]
pub struct Outage(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The first failure of the current outage.
    since: Option<Instant>,
    /// When a failure was last logged.
    told: Option<Instant>,
    /// Whether to log the end: only if the start was logged.
    to_end: bool,
}

impl Outage {
    /// Records a failure, and returns whether to log it.
    pub fn failed(&self) -> bool {
        self.failed_at(Instant::now())
    }

    /// Records a success. Returns how long the outage lasted, if its end is to be logged.
    pub fn over(&self) -> Option<Duration> {
        self.over_at(Instant::now())
    }

    fn failed_at(&self, now: Instant) -> bool {
        let mut state = self.0.lock();
        state.since.get_or_insert(now);
        let due = state.told.is_none_or(|told| now.duration_since(told) >= AGAIN_AFTER);
        if due {
            state.told = Some(now);
            state.to_end = true;
        }
        due
    }

    fn over_at(&self, now: Instant) -> Option<Duration> {
        let mut state = self.0.lock();
        let lasted = state.since.take().map(|since| now.duration_since(since));
        lasted.filter(|_| std::mem::take(&mut state.to_end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_one_line_each_half_minute_and_the_end() {
        let (outage, start) = (Outage::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(outage.over_at(at(0)), None, "nothing was unavailable");
        let told: Vec<_> = (0..=130).map(|half| half * 500).filter(|ms| outage.failed_at(at(*ms))).collect();
        assert_eq!(told, [0, 30_000, 60_000]);
        assert_eq!(outage.over_at(at(70_000)), Some(Duration::from_secs(70)));
        assert_eq!(outage.over_at(at(70_001)), None, "told once");

        // A later outage is logged at once. One that comes and goes is not logged each time.
        assert!(outage.failed_at(at(100_000)));
        assert!(outage.over_at(at(100_100)).is_some());
        let quick: Vec<_> = (1..20).map(|i| at(100_100 + i * 200)).collect();
        assert!(quick.iter().all(|now| !outage.failed_at(*now) && outage.over_at(*now).is_none()));
    }
}
