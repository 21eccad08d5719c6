use std::fs::File;

use anyhow::{Context, Result};

/// A test's share of the machine.
///
/// Most tests wait much of the time, so several run at once. A test with a tight deadline, or one
/// that floods the machine, needs it [alone](Self::alone). The lock is a file, so that it also holds between checkouts.
#[derive(Debug)]
pub struct Turn {
    lock: File,
}

impl Turn {
    /// Blocks while another test has the machine alone. [`Scene`](crate::Scene) calls it; other tests that start
    /// programs do so themselves.
    pub fn take() -> Result<Self> {
        let path = std::env::temp_dir().join(format!("holdfast-turn-{}", rustix::process::geteuid().as_raw()));
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        let lock = file.with_context(|| format!("opening {}", path.display()))?;
        lock.lock_shared().with_context(|| format!("locking {}", path.display()))?;
        holdfast_local::delays::resume();
        Ok(Self { lock })
    }

    /// Blocks until no other test is running, and keeps new ones from starting.
    pub fn alone(&self) -> Result<()> {
        let is_listed = std::env::var_os("NEXTEST_TEST_GROUP").is_none_or(|group| group == "alone");
        anyhow::ensure!(is_listed, "add this test to the group `alone` in .config/nextest.toml");
        // Two tests that kept their shares would wait for each other.
        self.lock.unlock().and_then(|()| self.lock.lock()).context("waiting for the other tests to end")?;
        holdfast_local::delays::suspend();
        Ok(())
    }
}
