//! Lets the channels of a busy node wait for each other, if the operator has set `commits.interval_ms`.
//!
//! Each commit encodes the whole channel manager, however few steps of payments it carries. So a pause after each trades
//! delay for processor time. Only the channels and new receipts pause. A call that waits for a commit still gets one at once,
//! because some callers, such as webhooks, make one call after another and would fall behind.

use std::time::{Duration, Instant};

use holdfast_ops::token_bucket::{Bucket, Rate};

/// No pause follows so many commits. That covers a payment on an idle node, or about one a second.
const WITHOUT_PAUSE: Rate = Rate { at_once: 10, within: Duration::from_secs(2) };

pub(super) struct Interval {
    length: Duration,
    without_pause: Bucket,
}

impl Interval {
    pub(super) fn new(length: Duration, now: Instant) -> Self {
        Self { length, without_pause: Bucket::full(WITHOUT_PAUSE, now) }
    }

    /// Counts a commit, and returns until when the channels wait for the next one.
    pub(super) fn after_commit(&mut self, began: Instant) -> Instant {
        if self.without_pause.take(WITHOUT_PAUSE, began) { began } else { began + self.length }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::successors;

    use super::*;

    #[test]
    fn a_busy_node_commits_seldom_and_an_idle_one_at_once() {
        let start = Instant::now();
        let mut interval = Interval::new(Duration::from_millis(100), start);
        let end = start + Duration::from_secs(10);
        let commits = successors(Some(start), |began| Some(interval.after_commit(*began))).take(1000);
        assert!((100..=160).contains(&commits.take_while(|began| *began < end).count()));

        for lone in (2..20).map(|seconds| end + Duration::from_secs(seconds)) {
            assert_eq!([(); 4].map(|()| interval.after_commit(lone)), [lone; 4]);
        }
    }
}
