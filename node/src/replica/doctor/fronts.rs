//! Judges the separate fronts.

use std::time::SystemTime;

use holdfast_doctor::{self as doctor, Check};
use holdfast_proto::node::v1::{
    Finding,
    FindingSeverity::{Outage, Risk},
};

/// `serving` has the leader's fronts, and when their certificates expire.
pub(super) fn judge(serving: &[(String, Option<SystemTime>)], now: SystemTime) -> Vec<Finding> {
    let count = match serving {
        [] => Some(NONE.found("fronts", "none follows the leader")),
        [(name, _)] => Some(SINGLE.found("fronts", format!("only {name} follows the leader"))),
        _ => None,
    };
    let expiring = serving.iter().filter_map(|(name, at)| doctor::certificate(&format!("front {name}"), (*at)?, now));
    count.into_iter().chain(expiring).collect()
}

const NONE: Check = Check {
    name: "front-none",
    severity: Outage,
    risk: "no peer is connected, so payments fail, and HTLCs in flight have deadlines",
    remedy: "start a front. If one runs, its log says why it cannot follow: docs/how-to/peers.md#run-separate-fronts",
};
const SINGLE: Check = Check {
    name: "front-single",
    severity: Risk,
    risk: "payments fail while it is down",
    remedy: "start a second one: docs/how-to/peers.md#run-separate-fronts",
};
pub(super) const UNREACHED: Check = Check {
    name: "standby-fronts",
    severity: Risk,
    risk: "if it takes over, no peer is connected",
    remedy: "check the fronts' endpoints and logs. If a load balancer sends them to the leader, accept this risk: \
             docs/how-to/peers.md#when-a-front-fails",
};

#[cfg(test)]
mod tests {
    use super::{
        super::{at_ms, testing::*},
        *,
    };

    #[test]
    fn fronts_must_be_several_and_have_lasting_certificates() {
        let found = |expiries: &[Option<u64>]| {
            let serving: Vec<_> = expiries.iter().map(|ms| (String::new(), ms.map(at_ms))).collect();
            checks(&judge(&serving, at_ms(NOW_MS)))
        };
        assert_eq!(found(&[]), "front-none");
        assert_eq!(found(&[None]), "front-single");
        assert_eq!(found(&[None, Some(2 * NOW_MS)]), "");
        assert_eq!(found(&[None, Some(NOW_MS)]), "certificate");
    }
}
