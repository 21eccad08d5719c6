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

/// Blames our own clock if several others have answered, and all of them differ from it in the same direction.
pub fn own_clock(us: &str, others: &[(SystemTime, Asked)]) -> Option<Finding> {
    let ahead = others.iter().map(|(theirs, asked)| asked.before.duration_since(*theirs).unwrap_or_default()).min()?;
    let behind = others.iter().map(|(theirs, asked)| theirs.duration_since(asked.after).unwrap_or_default()).min()?;
    let (by, direction) = if ahead > behind { (ahead, "ahead of") } else { (behind, "behind") };
    let finding = format!("its clock is {} s {direction} all parts that it has asked", by.as_secs());
    (others.len() > 1 && by > CLOCK_TOLERANCE).then(|| CLOCK.found(us, finding))
}

pub fn certificate(subject: &str, expires: SystemTime, now: SystemTime) -> Option<Finding> {
    let Ok(left) = expires.duration_since(now) else {
        return Some(EXPIRED.found(subject, "its certificate, or its CA's, has expired"));
    };
    let days = left.as_secs() / 86_400;
    let finding = || format!("its certificate, or its CA's, expires in less than {} days", days + 1);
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
const EXPIRED: Check =
    Check { severity: FindingSeverity::Outage, risk: "the other parts refuse its new connections", ..CERTIFICATE };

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
        let severity = |seconds| certificate("a", at(seconds), at(1)).unwrap().severity();
        assert_eq!([0, 2].map(severity), [FindingSeverity::Outage, FindingSeverity::Risk]);
    }

    #[test]
    fn our_own_clock_is_wrong_if_all_others_say_so() {
        let said = |times: &[u64]| {
            let others: Vec<_> = times.iter().map(|it| (at(*it), Asked { before: at(100), after: at(100) })).collect();
            own_clock("us", &others).map(|found| found.finding)
        };
        assert_eq!([said(&[]), said(&[50]), said(&[50, 90]), said(&[50, 150])], [None, None, None, None]);
        assert!(said(&[50, 60]).unwrap().contains("40 s ahead"));
        assert!(said(&[150, 160]).unwrap().contains("50 s behind"));
    }
}
