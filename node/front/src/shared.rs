//! State shared by all tasks of a front.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

use holdfast_input::config::Fingerprints;
use holdfast_net::Outbound;
use holdfast_ops::token_bucket::{Bucket, Rate};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{gossip::Graph, leader::Leaders, metrics::Metrics};

pub struct Shared {
    pub leaders: Leaders,
    pub graph: Graph,
    pub outbound: Outbound,
    pub metrics: Metrics,
    pub draining: CancellationToken,
    pub stopped: CancellationToken,
    /// A built-in front has none.
    pub fingerprints: OnceLock<Fingerprints>,
    strangers: Mutex<Bucket>,
}

/// How many messages all strangers together may send to the leader. Opening a channel takes three.
const OF_STRANGERS: Rate = Rate::per_second(200);

impl Shared {
    pub fn new(outbound: Outbound) -> Self {
        let (leaders, draining, stopped, fingerprints) = Default::default();
        let (metrics, strangers) = (Metrics::default(), Mutex::new(Bucket::full(OF_STRANGERS, Instant::now())));
        Self {
            leaders,
            graph: Graph::new(metrics.clone()),
            outbound,
            metrics,
            draining,
            stopped,
            fingerprints,
            strangers,
        }
    }

    /// Runs a task until the front stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.stopped.clone().run_until_cancelled_owned(Box::pin(task)));
    }

    /// How long a stranger's message must wait before it goes to the leader.
    pub fn strangers_turn(&self) -> Duration {
        self.strangers.lock().borrow(1, OF_STRANGERS, Instant::now())
    }
}
