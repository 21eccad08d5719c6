//! Measures how full the signer's disk, memory and records are, and how fast they grow, for `holdfast doctor`.

use std::{
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

use holdfast_ops::{memory, trend::Trend};
use holdfast_proto::signer::v1;
use tokio::{task, time};

use super::signer::SignerCore;
use crate::rules::{bound::quota, spending::Books};

/// Replicas ask every second, and counting the records holds the guard. So they get the last measurement.
const EVERY: Duration = Duration::from_secs(300);

/// Never returns.
pub(super) async fn keep_measuring(core: Arc<SignerCore>) {
    loop {
        let core = Arc::clone(&core);
        if let Err(error) = task::spawn_blocking(move || core.measure(Instant::now())).await {
            tracing::error!(%error, "measuring the disk, the memory and the records panicked");
        }
        time::sleep(EVERY).await;
    }
}

#[derive(Default)]
pub(super) struct Growth {
    disk: Resource,
    memory: Resource,
    records: Resource,
}

impl SignerCore {
    pub(super) fn measure(&self, now: Instant) {
        let disk = self.data_dir.as_deref().and_then(|folder| rustix::fs::statvfs(folder).ok()).map(|disk| {
            let used = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
            // Without the blocks that only root may use.
            (used, used.saturating_add(disk.f_bavail.saturating_mul(disk.f_frsize)))
        });
        let memory = memory::resident_bytes().zip(memory::limit_bytes());
        // Only a signer with a loss bound limits its records.
        let records = self.guard.look(|draft| draft.bound().map(|_| (quota::used_percent(draft), 100)));

        let mut growth = self.growth.lock().unwrap_or_else(PoisonError::into_inner);
        growth.disk.note(disk, now);
        growth.memory.note(memory, now);
        growth.records.note(records, now);
    }

    pub(super) fn growth(&self) -> v1::Growth {
        let growth = self.growth.lock().unwrap_or_else(PoisonError::into_inner);
        v1::Growth {
            disk_bytes: growth.disk.last,
            memory_bytes: growth.memory.last,
            records_percent: growth.records.last,
        }
    }
}

#[derive(Default)]
struct Resource {
    trend: Trend,
    last: Option<v1::Usage>,
}

impl Resource {
    fn note(&mut self, used_and_limit: Option<(u64, u64)>, now: Instant) {
        // Some file systems report no size.
        self.last = used_and_limit.filter(|(_, limit)| *limit > 0).map(|(used, limit)| {
            self.trend.note(used, now);
            v1::Usage { used, limit, growth_per_day: self.trend.per_day() }
        });
    }
}
