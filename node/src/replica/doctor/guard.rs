//! Judges the servers of the guard's database, as the signers see them.

use std::collections::BTreeMap;

use holdfast_doctor::Check;
use holdfast_proto::node::v1::{
    Finding,
    FindingSeverity::{Outage, Risk},
};
use holdfast_signer_client::v1::{GetNodeInfoResponse as Info, GuardServer};

use super::Answer;

/// Names each server once, although all signers report it.
pub(super) fn judge(signers: &[Answer<Info>]) -> Vec<Finding> {
    let mut all = BTreeMap::new();
    for Answer { subject: signer, result, .. } in signers {
        let Ok(Info { setup: Some(setup), .. }) = result else { continue };
        let newest = setup.guard_servers.iter().filter_map(|server| server.timeline).max();
        for GuardServer { address, problem, timeline } in &setup.guard_servers {
            let subject = format!("guard {address}");
            let found = if !problem.is_empty() {
                let severity = if newest.is_some() { Risk } else { Outage };
                Check { severity, ..DOWN }.found(&subject, format!("{signer} cannot use it: {problem}"))
            } else if timeline.is_some() && *timeline < newest {
                OLD_PRIMARY.found(&subject, "it accepts writes, but another server was promoted since")
            } else {
                continue;
            };
            all.entry((subject, found.severity)).or_insert(found);
        }
    }
    all.into_values().collect()
}

const DOWN: Check = Check {
    name: "guard-down",
    severity: Outage,
    risk: "the signers wait if it is the primary or the last synchronous standby",
    remedy: "start it, or promote its standby: docs/how-to/postgres.md#operate-it",
};
const OLD_PRIMARY: Check = Check {
    name: "guard-old-primary",
    severity: Risk,
    risk: "a signer that reaches only this server finds an old copy of the guard",
    remedy: "stop it, and make it a standby: docs/how-to/postgres.md#operate-it",
};

#[cfg(test)]
mod tests {
    use holdfast_signer_client::v1::Setup;

    use super::{super::testing::*, *};

    #[test]
    fn a_dead_server_is_a_risk_beside_a_primary_and_an_outage_without_one() {
        for (first, second, problem, check, severity) in [
            (Some(2), None, "", "", None),
            (Some(2), None, "refused", "guard-down", Some(Risk)),
            (None, None, "refused", "guard-down", Some(Outage)),
            (Some(2), Some(1), "", "guard-old-primary", Some(Risk)),
        ] {
            let guard_servers = vec![
                GuardServer { address: "a".into(), problem: String::new(), timeline: first },
                GuardServer { address: "b".into(), problem: problem.into(), timeline: second },
            ];
            let info = Info { setup: Some(Setup { guard_servers, ..Default::default() }), ..Default::default() };
            let found = judge(&answers(vec![Ok(info.clone()), Ok(info)]));
            assert_eq!((checks(&found), found.first().map(Finding::severity)), (check.into(), severity));
        }
    }
}
