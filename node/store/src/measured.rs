//! Measures how long commits take, retries included.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_model::{Batch, CommitError, PaymentRow, Snapshot, Store};
use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge, histogram::Histogram},
    registry::Registry,
};

/// A store whose commits are timed.
pub struct Measured<S> {
    store: S,
    times: CommitTimes,
}

/// Cheap to clone; clones share their values.
#[derive(Clone, Debug)]
pub struct CommitTimes {
    seconds: Histogram,
    since: Arc<Mutex<Option<Instant>>>,
}

impl<S> Measured<S> {
    pub fn new(store: S, times: CommitTimes) -> Self {
        Self { store, times }
    }
}

#[async_trait::async_trait]
impl<S: std::ops::Deref<Target: Store> + Send + Sync> Store for Measured<S> {
    async fn commit_and_read(&self, batch: &Batch, payment_ids: &[[u8; 32]]) -> Result<Vec<PaymentRow>, CommitError> {
        let began = Instant::now();
        self.times.set(Some(began));
        let result = self.store.commit_and_read(batch, payment_ids).await;
        self.times.set(None);
        if result.is_ok() {
            self.times.seconds.observe(began.elapsed().as_secs_f64());
        }
        result
    }

    async fn compact(&self, snapshot: Snapshot) {
        self.store.compact(snapshot).await;
    }
}

impl CommitTimes {
    pub fn register(&self, registry: &mut Registry) {
        let help = "Time until a batch was durable, retries included";
        registry.register("commit_seconds", help, self.seconds.clone());
        registry.register_collector(Box::new(self.clone()));
    }

    /// How long the current commit has taken so far.
    pub fn waited(&self) -> Option<Duration> {
        self.since.lock().map(|since| since.elapsed())
    }

    fn set(&self, since: Option<Instant>) {
        *self.since.lock() = since;
    }
}

impl Default for CommitTimes {
    fn default() -> Self {
        Self { seconds: Histogram::new(BUCKETS), since: Arc::default() }
    }
}

/// The histogram sees a commit only when it is done. This gauge also shows one that hangs.
impl Collector for CommitTimes {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let waited = self.waited().unwrap_or_default().as_secs_f64();
        let (name, help) = ("commit_waiting_seconds", "How long the current commit has taken so far; 0 without one");
        let metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        ConstGauge::new(waited).encode(metric)
    }
}

/// The buckets range from a commit to a local disk up to a database outage.
const BUCKETS: [f64; 16] =
    [0.0005, 0.001, 0.002, 0.003, 0.005, 0.0075, 0.01, 0.015, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0, 300.0];
