//! What the checks of `holdfast doctor` share. Replicas make most of them, and the command the others.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use holdfast_proto::node::v1::{Finding, FindingSeverity};

/// One thing that can be wrong. docs/reference/doctor.md lists them.
pub struct Check {
    pub name: &'static str,
    pub severity: FindingSeverity,
    pub risk: &'static str,
    pub remedy: &'static str,
}

impl Check {
    pub fn found(&self, subject: &str, finding: impl Into<String>) -> Finding {
        Finding {
            check: self.name.into(),
            severity: self.severity.into(),
            subject: subject.into(),
            finding: finding.into(),
            risk: self.risk.into(),
            remedy: self.remedy.into(),
        }
    }
}

/// Turns the risks that the operator accepts into notes. `reasons` has the names of their checks. An outage stays one.
pub fn acknowledge(findings: &mut [Finding], reasons: &BTreeMap<String, String>) {
    for found in findings.iter_mut().filter(|found| found.severity() == FindingSeverity::Risk) {
        if let Some(reason) = reasons.get(&found.check) {
            found.set_severity(FindingSeverity::Note);
            found.finding += &format!(" (acknowledged: {reason})");
        }
    }
}

/// Our own time before a question and after its answer.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    pub before: SystemTime,
    pub after: SystemTime,
}

impl Asked {
    pub async fn time<T>(question: impl Future<Output = T>) -> (Self, T) {
        let (before, answer) = (SystemTime::now(), question.await);
        (Self { before, after: SystemTime::now() }, answer)
    }
}

/// Compares the time in an answer with the clock of `us`. A slow answer is no difference.
pub fn clock(subject: &str, theirs: SystemTime, asked: Asked, us: &str) -> Option<Finding> {
    let ahead = theirs.duration_since(asked.after).map(|by| (by, "ahead of"));
    let (by, direction) = ahead.or(asked.before.duration_since(theirs).map(|by| (by, "behind"))).ok()?;
    (by > CLOCK_TOLERANCE).then(|| CLOCK.found(subject, format!("its clock is {} s {direction} {us}", by.as_secs())))
}

pub fn certificate(subject: &str, expires: SystemTime, now: SystemTime) -> Option<Finding> {
    let days = expires.duration_since(now).unwrap_or_default().as_secs() / 86_400;
    let finding = || format!("its certificate, or its authority's, expires in less than {} days", days + 1);
    (days < CERTIFICATE_DAYS).then(|| CERTIFICATE.found(subject, finding()))
}

/// An amount of a forecast, for people. A newer replica may use a unit that this program does not know.
pub fn quantity(amount: i64, unit: &str) -> String {
    match (unit, amount.unsigned_abs()) {
        ("bytes", 1_000_000_000..) => format!("{:.1} GB", amount as f64 / 1e9),
        ("bytes", 1_000_000..) => format!("{} MB", amount / 1_000_000),
        ("bytes", 1000..) => format!("{} kB", amount / 1000),
        ("percent", _) => format!("{amount} %"),
        _ => format!("{amount} {unit}"),
    }
}

const CLOCK_TOLERANCE: Duration = Duration::from_secs(10);
/// As in the alert HoldfastCertificateExpires.
const CERTIFICATE_DAYS: u64 = 14;

const CLOCK: Check = Check {
    name: "clock",
    severity: FindingSeverity::Risk,
    risk: "orders, invoices and certificates expire at the wrong time",
    remedy: "synchronise the clocks of both machines with NTP",
};
const CERTIFICATE: Check = Check {
    name: "certificate",
    severity: FindingSeverity::Risk,
    risk: "the other parts will refuse its connections",
    remedy: "issue a new certificate: docs/how-to/operators.md",
};

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn a_clock_is_wrong_only_outside_the_time_of_the_question() {
        let asked = Asked { before: at(100), after: at(160) };
        let said = |theirs| clock("db", at(theirs), asked, "ours").map(|found| found.finding);
        assert_eq!([90, 130, 170].map(said), [None, None, None]);
        assert_eq!(said(89).unwrap(), "its clock is 11 s behind ours");
        assert_eq!(said(171).unwrap(), "its clock is 11 s ahead of ours");
    }

    #[test]
    fn a_certificate_is_reported_in_its_last_two_weeks_and_afterwards() {
        let is_found = |seconds| certificate("a", at(seconds), at(1)).is_some();
        assert_eq!([0, 14 * 86_400, 14 * 86_400 + 1].map(is_found), [true, true, false]);
    }
}
