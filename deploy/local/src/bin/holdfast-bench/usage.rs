//! Memory and processor time of our programs, and the size of the database.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result};
use holdfast_local::{Deployment, process::Process};
use serde::Serialize;

/// Resources of one process.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Used {
    pub resident_bytes: u64,
    pub peak_bytes: u64,
    /// Since the process started.
    pub cpu_seconds: f64,
}

/// Holdfast's own processes.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Programs {
    pub leader: Used,
    pub standby: Used,
    pub signer: Used,
}

#[derive(Clone, Debug, Serialize)]
pub struct Database {
    /// The whole database, with its catalogue and free space.
    pub bytes: i64,
    /// The node's tables, with their indexes.
    pub tables: BTreeMap<String, Table>,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Table {
    pub rows: i64,
    pub bytes: i64,
}

impl Programs {
    pub async fn look(deployment: &Deployment) -> Result<Self> {
        let (leader, _) = deployment.leader().await?;
        let standby = deployment.standby().await?;
        Ok(Self {
            leader: Used::by(leader.process())?,
            standby: Used::by(standby.process())?,
            signer: Used::by(deployment.signer().process())?,
        })
    }
}

impl Used {
    pub fn by(process: &Process) -> Result<Self> {
        let pid = process.pid().with_context(|| format!("{} is not running", process.name()))?;
        Self::by_pid(&pid.to_string())
    }

    /// The peers run in this process.
    pub fn by_peers() -> Result<Self> {
        Self::by_pid("self")
    }

    fn by_pid(pid: &str) -> Result<Self> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        Self::read(&status, &stat).with_context(|| format!("cannot parse /proc/{pid}"))
    }

    fn read(status: &str, stat: &str) -> Option<Self> {
        // USER_HZ, which is 100 on all current Linux platforms.
        const TICKS_PER_SECOND: f64 = 100.0;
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

impl Database {
    pub async fn look(deployment: &Deployment) -> Result<Self> {
        const TABLES: &str = "SELECT c.relname, pg_total_relation_size(c.oid) FROM pg_class c \
                              WHERE c.relnamespace = 'holdfast'::regnamespace AND c.relkind = 'r'";
        let client = deployment.postgres().client().await?;
        let bytes = client.query_one("SELECT pg_database_size(current_database())", &[]).await?.get(0);
        let mut tables = BTreeMap::new();
        for row in client.query(TABLES, &[]).await? {
            let name: String = row.get(0);
            let rows = client.query_one(&format!("SELECT count(*) FROM holdfast.\"{name}\""), &[]).await?.get(0);
            tables.insert(name, Table { rows, bytes: row.get(1) });
        }
        Ok(Self { bytes, tables })
    }

    pub fn rows(&self) -> i64 {
        self.tables.values().map(|table| table.rows).sum()
    }

    /// What was added since `before`. Tables that have not changed are left out.
    pub fn since(&self, before: &Self) -> Self {
        let added = self.tables.iter().map(|(name, now)| {
            let was = before.tables.get(name).copied().unwrap_or_default();
            (name.clone(), Table { rows: now.rows - was.rows, bytes: now.bytes - was.bytes })
        });
        let tables = added.filter(|(_, table)| table.rows != 0 || table.bytes != 0).collect();
        Self { bytes: self.bytes - before.bytes, tables }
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
