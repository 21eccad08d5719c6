//! Decides which findings a replica logs, so that an operator without alerts learns of them too.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use holdfast_proto::node::v1::{Finding, FindingSeverity};

const REPEAT_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Remembers when each current finding was last logged, by its check, subject and severity. Its text may change with each
/// examination.
#[derive(Default)]
pub(super) struct Reminders(HashMap<(String, String, FindingSeverity), Instant>);

impl Reminders {
    /// Returns the risks and outages that are new, or were last returned a day ago.
    pub fn due<'a>(&mut self, findings: &'a [Finding], now: Instant) -> Vec<&'a Finding> {
        let earlier = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for found in findings.iter().filter(|found| found.severity() != FindingSeverity::Note) {
            let key = (found.check.clone(), found.subject.clone(), found.severity());
            let logged = earlier.get(&key).copied().filter(|logged| now.duration_since(*logged) < REPEAT_INTERVAL);
            if logged.is_none() {
                due.push(found);
            }
            self.0.insert(key, logged.unwrap_or(now));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use FindingSeverity::{Note, Outage, Risk};

    use super::*;

    #[test]
    fn a_risk_is_logged_when_it_is_new_and_again_each_day() {
        let (mut reminders, start) = (Reminders::default(), Instant::now());
        for (hour, found, expected) in [
            (0, vec![("a", Risk), ("b", Note)], "a"),
            (1, vec![("a", Risk), ("b", Risk)], "b"),
            (23, vec![("a", Risk), ("b", Risk)], ""),
            (24, vec![("a", Risk), ("b", Risk)], "a"),
            (25, vec![("a", Risk), ("b", Risk)], "b"),
            (26, vec![("a", Outage)], "a"),
            (27, vec![("a", Outage), ("b", Risk)], "b"),
        ] {
            let findings = Vec::from_iter(found.into_iter().map(|(subject, severity)| Finding {
                check: "certificate".into(),
                subject: subject.into(),
                severity: severity.into(),
                finding: format!("in hour {hour}"),
                ..Default::default()
            }));
            let due = reminders.due(&findings, start + Duration::from_secs(hour * 3600));
            assert_eq!(String::from_iter(due.iter().map(|found| found.subject.as_str())), expected, "hour {hour}");
        }
    }
}
