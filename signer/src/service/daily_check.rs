//! `<data_dir>/custody-check.json`: how the daily check of AWS or Vault has ended.
//!
//! A running signer has the seed, and never asks these backends again, so an expired login would show only at its next
//! start. `holdfast-signer check-custody` therefore asks them from a process of its own. It leaves its result in this file,
//! and the signer reports that as one of its rehearsals.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use holdfast_proto::signer::v1;
use serde::{Deserialize, Serialize};

use crate::{custody::CustodyConfig, private_file};

/// The alert `HoldfastCustodyUnchecked` has the same limit.
const OVERDUE: Duration = Duration::from_secs(26 * 3600);

pub struct DailyCheck {
    path: PathBuf,
}

#[derive(Default, Deserialize, Serialize)]
struct Record {
    /// When a check last passed, since 1970.
    success_ms: Option<u64>,
    /// What the last check has found.
    problem: Option<String>,
}

impl DailyCheck {
    pub(super) const NAME: &str = "custody-check";

    /// Returns `None` for the backends that a running signer tests by itself.
    pub fn of(custody: &CustodyConfig, data_dir: &Path) -> Option<Self> {
        match custody {
            CustodyConfig::File(_) | CustodyConfig::Pkcs11(_) => None,
            _ => Some(Self { path: data_dir.join("custody-check.json") }),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Stores the result of a check. A failure keeps the time of the last success.
    pub fn record(&self, result: Result<(), String>, now_ms: u64) -> io::Result<()> {
        let record = match result {
            Ok(()) => Record { success_ms: Some(now_ms), problem: None },
            Err(why) => Record { success_ms: self.read().success_ms, problem: Some(why) },
        };
        private_file::replace(&self.path, &serde_json::to_vec(&record)?)
    }

    /// Why the last check has failed, if it has.
    pub(super) fn failure(&self) -> Option<String> {
        self.read().problem
    }

    /// The time since the last success, or else since 1970, so that no restart hides a check that never passes.
    pub(super) fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.abs_diff(self.read().success_ms.unwrap_or(0)))
    }

    pub(super) fn describe(&self, now_ms: u64) -> v1::Rehearsal {
        let Record { success_ms, problem } = self.read();
        // A success from a clock that was far ahead must not count until that day comes.
        let success_age_ms = success_ms.map(|at| now_ms.abs_diff(at));
        let problem = problem.unwrap_or_else(|| match success_age_ms.map(Duration::from_millis) {
            None => "the daily check of its custody has never run".into(),
            Some(age) if age > OVERDUE => {
                format!("the daily check of its custody has not run for {} hours", age.as_secs() / 3600)
            }
            Some(_) => String::new(),
        });
        v1::Rehearsal { name: Self::NAME.into(), success_age_ms, problem, pending: false }
    }

    fn read(&self) -> Record {
        match fs::read(&self.path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(record) => record,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Record::default(),
            Err(error) => {
                Record { success_ms: None, problem: Some(format!("cannot read {}: {error}", self.path.display())) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOW_MS: u64 = 500_000 * HOUR_MS;

    fn never_run() -> (tempfile::TempDir, DailyCheck) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("record");
        (folder, DailyCheck { path })
    }

    #[test]
    fn a_check_that_has_never_passed_is_overdue_at_once() {
        let (_folder, check) = never_run();
        assert!(check.describe(NOW_MS).problem.contains("never run") && check.age(NOW_MS) > OVERDUE);
        check.record(Err("sealed".into()), NOW_MS).unwrap();
        assert!(check.describe(NOW_MS).problem == "sealed" && check.age(NOW_MS) > OVERDUE);
    }

    #[test]
    fn a_success_counts_for_26_hours_on_either_side_of_the_clock() {
        let (_folder, check) = never_run();
        check.record(Ok(()), NOW_MS).unwrap();
        assert_eq!(check.describe(NOW_MS + 26 * HOUR_MS).problem, "");
        for now_ms in [NOW_MS + 27 * HOUR_MS, NOW_MS - 27 * HOUR_MS] {
            assert!(check.describe(now_ms).problem.contains("27 hours") && check.age(now_ms) > OVERDUE);
        }
    }

    #[test]
    fn a_failure_keeps_the_time_of_the_last_success() {
        let (_folder, check) = never_run();
        check.record(Ok(()), NOW_MS).unwrap();
        check.record(Err("sealed".into()), NOW_MS + 5).unwrap();
        let failed = check.describe(NOW_MS + 7);
        assert_eq!((failed.success_age_ms, failed.problem.as_str()), (Some(7), "sealed"));
        assert_eq!(check.failure().as_deref(), Some("sealed"));
    }

    #[test]
    fn a_damaged_record_is_a_problem_until_the_next_success() {
        let (_folder, check) = never_run();
        fs::write(check.path(), "{").unwrap();
        assert!(check.describe(NOW_MS).problem.contains("cannot read"));
        check.record(Ok(()), NOW_MS).unwrap();
        assert_eq!(check.describe(NOW_MS).problem, "");
    }
}
