//! Memory and processor time of a process.

use std::fs;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::process::Process;

/// `USER_HZ`, which is 100 on all current Linux platforms.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Used {
    pub resident_bytes: u64,
    pub peak_bytes: u64,
    /// Since the process started.
    pub cpu_seconds: f64,
}

impl Used {
    pub fn by(process: &Process) -> Result<Self> {
        let pid = process.pid().with_context(|| format!("{} is not running", process.name()))?;
        Self::by_pid(&pid.to_string())
    }

    /// The processor time of a process and its children, such as Postgres' backends, also of those that have ended.
    pub fn cpu_seconds_with_children(process: &Process) -> Result<f64> {
        let pid = process.pid().with_context(|| format!("{} is not running", process.name()))?.to_string();
        let ticks = fs::read_dir("/proc")?.filter_map(|entry| {
            let stat = fs::read_to_string(entry.ok()?.path().join("stat")).ok()?;
            let fields: Vec<_> = stat.rsplit_once(") ")?.1.split(' ').collect();
            let is_family = stat.split(' ').next()? == pid || *fields.get(1)? == pid;
            fields.get(11..15).filter(|_| is_family)?.iter().map(|ticks| ticks.parse::<f64>().ok()).sum::<Option<f64>>()
        });
        Ok(ticks.sum::<f64>() / TICKS_PER_SECOND)
    }

    /// The peers run in this process.
    pub fn by_peers() -> Result<Self> {
        Self::by_pid("self")
    }

    pub fn megabytes(&self) -> u64 {
        self.resident_bytes / 1_000_000
    }

    fn by_pid(pid: &str) -> Result<Self> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        Self::read(&status, &stat).with_context(|| format!("cannot parse /proc/{pid}"))
    }

    fn read(status: &str, stat: &str) -> Option<Self> {
        let bytes = |name: &str| {
            Some(
                status.lines().find_map(|l| l.strip_prefix(name))?.trim().split(' ').next()?.parse::<u64>().ok()?
                    * 1024,
            )
        };
        // The second field is the program's name, which can contain spaces and brackets.
        let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(11);
        let mut ticks = || fields.next()?.parse::<f64>().ok();
        let cpu_seconds = (ticks()? + ticks()?) / TICKS_PER_SECOND;
        Some(Self { resident_bytes: bytes("VmRSS:")?, peak_bytes: bytes("VmHWM:")?, cpu_seconds })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_processor_time_are_parsed_even_with_odd_program_names() {
        let status = "Name:\tx\nVmHWM:\t   90000 kB\nVmRSS:\t   83784 kB\nThreads:\t9\n";
        let stat = "42 (a) b (c) S 1 42 42 0 -1 4194560 20000 0 5 0 1234 66 0 0 20 0 9 0 100 900 800";
        let used = Used::read(status, stat).unwrap();
        assert_eq!(used.resident_bytes, 83_784 * 1024);
        assert!((used.cpu_seconds - 13.0).abs() < 1e-9);
    }
}
