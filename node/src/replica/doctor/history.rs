//! Checks that Postgres still has the revoked commitments that have moved out of the monitors.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_doctor::Check;
use holdfast_model::MonitorKey;
use holdfast_proto::node::v1::{Finding, FindingSeverity::Risk};
use holdfast_store::postgres::{PgConfig, damaged_histories};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::PATIENCE;

/// A check reads all rows. One that takes less than this runs in each examination.
const CHEAP: Duration = Duration::from_millis(500);
/// After a slower one, Postgres rests this many times as long, but no longer than [`LONGEST_REST`].
const REST: u32 = 1000;
const LONGEST_REST: Duration = Duration::from_secs(86_400);

const DAMAGED: Check = Check {
    name: "channel-history-damaged",
    severity: Risk,
    risk: "if the peer publishes one of those states, only a watchtower can take its HTLCs",
    remedy: "open a new channel, and close this one: docs/how-to/monitor.md#replace-a-channel",
};

#[derive(Default)]
pub(in crate::replica) struct HistoryCheck {
    /// When the next check may begin. Locked while one runs.
    rests_until: tokio::sync::Mutex<Option<Instant>>,
    /// The result of the last complete check.
    damaged: Mutex<Vec<MonitorKey>>,
}

impl HistoryCheck {
    /// Begins a check if one is due, and returns the newest findings. A slow check goes on in the background.
    pub(super) async fn findings(self: &Arc<Self>, config: &PgConfig) -> Vec<Finding> {
        let _ = timeout(PATIENCE, tokio::spawn(self.clone().check(config.clone()))).await;
        let found = |channel: &MonitorKey| {
            let finding = "a row of its old states in holdfast.revoked_commitments is missing or damaged";
            DAMAGED.found(&format!("channel {}", hex::encode(channel.0)), finding)
        };
        self.damaged.lock().iter().map(found).collect()
    }

    async fn check(self: Arc<Self>, config: PgConfig) {
        let mut rests_until = self.rests_until.lock().await;
        let began = Instant::now();
        if rests_until.is_some_and(|until| began < until) {
            return;
        }
        // If Postgres does not answer, another finding says so.
        let Ok(damaged) = damaged_histories(&config).await else { return };
        *self.damaged.lock() = damaged;
        let took = began.elapsed();
        *rests_until = (took > CHEAP).then(|| began + LONGEST_REST.min(took * REST));
    }
}
