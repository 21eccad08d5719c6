//! Metrics of the guard's commits.

use prometheus_client::metrics::{counter::Counter, histogram::Histogram};

/// Clones share their values.
#[derive(Clone, Debug)]
pub struct GuardMetrics {
    /// Time until a commit was durable.
    pub commit_seconds: Histogram,
    /// Commits that were decided again, because another signer's came first.
    pub overtaken: Counter,
    pub journal_bytes: Counter,
}

/// From a fast disk to the longest time for which a call waits.
const SECONDS: [f64; 11] = [0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 0.5, 3.0];

impl Default for GuardMetrics {
    fn default() -> Self {
        Self {
            commit_seconds: Histogram::new(SECONDS),
            overtaken: Counter::default(),
            journal_bytes: Counter::default(),
        }
    }
}
