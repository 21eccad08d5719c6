//! Measures how full the signer's disk, memory and records are, and how fast they grow, for `holdfast doctor`.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_ops::{memory, trend::Trend};
use holdfast_proto::signer::v1;
use tokio::{task, time};

use super::signer::SignerCore;
use crate::rules::bound::memory_limit;

/// Replicas ask every second, and counting the records holds the guard. So they get the last measurement.
const EVERY: Duration = Duration::from_secs(300);

/// The file in `data_dir` that keeps the trends for the next start, one on each line.
const TRENDS: &str = "trends";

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

impl Growth {
    /// Without the file, the forecasts begin anew.
    pub(super) fn load(data_dir: &Path) -> Self {
        let saved = fs::read_to_string(data_dir.join(TRENDS)).unwrap_or_default();
        let mut lines = saved.lines();
        let mut next = || Resource { trend: Trend::resume(lines.next().unwrap_or_default()), last: None };
        let mut growth = Self { disk: next(), memory: next(), records: next() };
        // The records shrink only at midnight. If a restart hid that, they would seem to grow for a day.
        growth.records.trend.count_changes_across_restart();
        growth
    }

    fn save(&self) -> String {
        [&self.disk, &self.memory, &self.records].map(|it| it.trend.save()).join("\n")
    }
}

impl SignerCore {
    pub(super) fn measure(&self, now: Instant) {
        let disk = self.data_dir.as_deref().and_then(|folder| rustix::fs::statvfs(folder).ok()).map(|disk| {
            let used = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
            // Without the blocks that only root may use.
            (used, used.saturating_add(disk.f_bavail.saturating_mul(disk.f_frsize)))
        });
        let memory = memory::resident_bytes().zip(memory::limit_bytes());
        let records = Some((self.guard.look(|draft| memory_limit::used_percent(draft)), 100));

        let mut growth = self.growth.lock();
        let before = growth.save();
        growth.disk.note(disk, now);
        growth.memory.note(memory, now);
        growth.records.note(records, now);
        let after = growth.save();
        // Replicas must not wait for the disk.
        drop(growth);
        if after != before
            && let Some(folder) = &self.data_dir
            && let Err(error) = fs::write(folder.join(TRENDS), after)
        {
            tracing::warn!(%error, "cannot save the doctor's forecasts: check the space in data_dir");
        }
    }

    pub(super) fn growth(&self) -> v1::Growth {
        let growth = self.growth.lock();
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The records grow all day, and shrink at midnight, when a day of the catalogs expires.
    #[test]
    fn a_restart_before_midnight_does_not_turn_the_daily_cycle_of_the_records_into_growth() {
        let folder = tempfile::tempdir().unwrap();
        let start = Instant::now();
        for hours in [0..48_u64, 47..60] {
            let mut growth = Growth::load(folder.path());
            for hour in hours {
                growth.records.note(Some((50 + hour % 24 / 6, 100)), start + Duration::from_secs(hour * 3600));
            }
            let per_day = growth.records.trend.per_day().unwrap();
            assert!(per_day <= 1, "the records seem to grow by {per_day} % a day");
            fs::write(folder.path().join(TRENDS), growth.save()).unwrap();
        }
    }
}
