//! Names the macaroons that clients still use, and that expire soon. Only the gateways see those, and report them.

use std::{
    collections::BTreeMap,
    time::{Instant, SystemTime},
};

use holdfast_doctor::Check;
use holdfast_proto::node::v1::{ExpiringToken, Finding, FindingSeverity};

use super::clients::REPORT_LIFETIME;

/// Any operator may send a report, so this limits the memory that reports take.
const MOST: usize = 50;

/// When each macaroon expires, and when a gateway last said so, by its id.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct ExpiringMacaroons(BTreeMap<String, (SystemTime, Instant)>);

impl ExpiringMacaroons {
    pub(in crate::replica) fn hear(&mut self, report: Vec<ExpiringToken>, now: Instant) {
        self.0.retain(|_, (_, heard)| now - *heard <= REPORT_LIFETIME);
        for ExpiringToken { token_id, expire_time } in report {
            let Some(expires) = expire_time.and_then(|time| SystemTime::try_from(time).ok()) else { continue };
            let has_room = self.0.len() < MOST || self.0.contains_key(&token_id);
            if has_room && token_id.bytes().all(|byte| byte.is_ascii_graphic()) {
                self.0.insert(token_id, (expires, now));
            }
        }
    }

    /// A finding ends soon after its last report, and the gateways do not report a revoked macaroon.
    pub(super) fn judge(&self, time: SystemTime, now: Instant) -> Vec<Finding> {
        let recent = self.0.iter().filter(|(_, (_, heard))| now - *heard <= REPORT_LIFETIME);
        let found = recent.map(|(id, (expires, _))| {
            let finding = match expires.duration_since(time) {
                Ok(left) => format!("it is in use, and expires in less than {} days", left.as_secs() / 86_400 + 1),
                Err(_) => "it was in use, and has expired".to_owned(),
            };
            EXPIRES.found(&format!("macaroon {id}"), finding)
        });
        found.collect()
    }
}

const EXPIRES: Check = Check {
    name: "macaroon-expires",
    severity: FindingSeverity::Risk,
    risk: "the gateways refuse its client once it has expired",
    remedy: "give the client a new macaroon, and revoke this one: docs/how-to/gateway.md",
};

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        super::{at_ms, testing::*},
        *,
    };

    #[test]
    fn a_macaroon_is_named_for_as_long_as_a_gateway_reports_it() {
        let mut macaroons = ExpiringMacaroons::default();
        let start = Instant::now();
        let expire_time = Some(at_ms(NOW_MS + 100_000_000).into());
        let report = ["shop-1", "two\nlines"].map(|id| ExpiringToken { token_id: id.into(), expire_time });
        macaroons.hear(report.into(), start);
        let found = macaroons.judge(at_ms(NOW_MS), start);
        assert_eq!(checks(&found), "macaroon-expires");
        assert!(found[0].subject == "macaroon shop-1" && found[0].finding.ends_with("2 days"), "{found:?}");
        assert!(macaroons.judge(at_ms(2 * NOW_MS), start)[0].finding.ends_with("has expired"));
        assert!(macaroons.judge(at_ms(NOW_MS), start + REPORT_LIFETIME + Duration::from_secs(1)).is_empty());
    }
}
