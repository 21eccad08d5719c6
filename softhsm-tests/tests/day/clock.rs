//! The clock that all of Holdfast's programs share. Peers, Postgres and bitcoind keep the real time.

use std::{
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::UNIX_EPOCH,
};

use anyhow::Result;
use holdfast_local::{Host, host::shift_clock, process::Launch};

const DAY_S: u64 = 86_400;
/// No run takes this long.
const LONGEST_RUN_S: u64 = 2 * 3600;

pub struct Clock {
    folder: PathBuf,
    ahead_s: AtomicU64,
    midnight: u64,
}

impl Clock {
    /// Skips a real midnight that could fall into the run. A confined signer must be able to read `folder`.
    pub fn new(folder: PathBuf) -> Result<Self> {
        let now = UNIX_EPOCH.elapsed()?.as_secs();
        let today = (now + LONGEST_RUN_S) / DAY_S * DAY_S;
        let clock = Self { folder, ahead_s: AtomicU64::new(0), midnight: today + DAY_S };
        clock.jump_to(now.max(today))?;
        Ok(clock)
    }

    /// The same program, on `host` and with this clock.
    pub fn launch(&self, host: &Host, launch: Launch) -> Launch {
        host.launch_with_clock(launch, &self.folder)
    }

    /// Returns the seconds that it has skipped. The programs follow within a second.
    pub fn jump_to_before_midnight(&self, seconds: u64) -> Result<u64> {
        self.jump_to(self.midnight - seconds)
    }

    fn jump_to(&self, time: u64) -> Result<u64> {
        let ahead_s = time.saturating_sub(UNIX_EPOCH.elapsed()?.as_secs());
        shift_clock(&self.folder, ahead_s.try_into()?)?;
        Ok(ahead_s.saturating_sub(self.ahead_s.swap(ahead_s, SeqCst)))
    }
}
