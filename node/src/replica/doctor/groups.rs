//! Judges whether the replicas, the fronts and the gateways are each interchangeable.
//!
//! A difference is only a risk, because every rolling change passes through one.

use std::{collections::BTreeMap, time::Instant};

use holdfast_config::Fingerprints;
use holdfast_doctor::Check;
use holdfast_proto::node::v1::{Finding, FindingSeverity::Risk};
use holdfast_store::postgres::PresenceRow;

use super::{super::presence::Live, clients::REPORT_LIFETIME};

/// Compares each standby with the leader, which is this process.
pub(super) fn judge_replicas(Live { own, others }: &Live) -> Vec<Finding> {
    let named = |row: &PresenceRow| (row.presence.name.clone(), Fingerprints(row.presence.settings.clone()));
    let all: Vec<_> = [own].into_iter().chain(others).map(named).collect();
    compare_with_first(&REPLICA_DIFFERS, "replica", &all)
}

/// Finds the names that several processes have. All replicas word that alike, so that the command shows it once.
pub(super) fn judge_names(Live { own, others }: &Live) -> Vec<Finding> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for PresenceRow { presence, name_hash, .. } in [own].into_iter().chain(others) {
        by_name.entry((&presence.name, name_hash)).or_default().push(presence.address.to_string());
    }
    let mut all = Vec::new();
    for ((name, _), mut addresses) in by_name.into_iter().filter(|(_, addresses)| addresses.len() > 1) {
        addresses.sort();
        let finding = format!("the processes at {} have this name", addresses.join(" and "));
        all.push(TWIN.found(&format!("replica {name}"), finding));
    }
    all
}

/// Compares the fronts with each other, and their timeout with that of the `leader`.
pub(super) fn judge_fronts(fronts: &[(String, Fingerprints)], leader: &Fingerprints) -> Vec<Finding> {
    let timeout = leader.0.get("fronts.timeout_ms").map(|hash| ("replicas.timeout_ms".to_owned(), *hash));
    let wanted = Fingerprints::from_iter(timeout);
    let mut all = compare_with_first(&FRONT_DIFFERS, "front", fronts);
    for (name, _) in fronts.iter().filter(|(_, settings)| !settings.differences(&wanted).is_empty()) {
        all.push(FRONT_DIFFERS.found(&format!("front {name}"), "it differs from the leader in timeout_ms"));
    }
    all
}

/// The settings that gateways have reported, and when.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct GatewaySettings(Vec<((String, Fingerprints), Instant)>);

/// Any operator may report settings, so these limit the memory that they take.
const MOST_GATEWAYS: usize = 256;
const MOST_SETTINGS: usize = 32;
const LONGEST_NAME: usize = 64;

impl GatewaySettings {
    /// Two gateways on one machine have the same name, so a report replaces only an equal one.
    pub(in crate::replica) fn hear(&mut self, name: String, settings: Fingerprints, now: Instant) {
        let is_plausible = settings.0.len() <= MOST_SETTINGS && settings.0.keys().all(|key| key.len() <= LONGEST_NAME);
        let report = (name, settings);
        self.0.retain(|(known, at)| *known != report && now < *at + REPORT_LIFETIME);
        if is_plausible && self.0.len() < MOST_GATEWAYS {
            self.0.push((report, now));
        }
    }

    pub(super) fn judge(&self, now: Instant) -> Vec<Finding> {
        compare_with_first(&GATEWAY_DIFFERS, "gateway", &self.recent(now))
    }

    /// Returns the reports that are still current, by name.
    pub(super) fn recent(&self, now: Instant) -> Vec<(String, Fingerprints)> {
        let recent = self.0.iter().filter(|(_, at)| now < *at + REPORT_LIFETIME);
        let mut all: Vec<_> = recent.map(|(report, _)| report.clone()).collect();
        all.sort_by(|(one, _), (other, _)| one.cmp(other));
        all
    }
}

fn compare_with_first(check: &Check, kind: &str, machines: &[(String, Fingerprints)]) -> Vec<Finding> {
    let mut known = machines.iter().filter(|(_, settings)| !settings.0.is_empty());
    let Some((first, wanted)) = known.next() else { return Vec::new() };
    let mut all = Vec::new();
    for (name, settings) in known {
        let keys = settings.differences(wanted).join(", ");
        if !keys.is_empty() {
            all.push(check.found(&format!("{kind} {name}"), format!("it differs from {kind} {first} in {keys}")));
        }
    }
    all
}

const SAME_SETTINGS: &str = "give all of them the same settings: docs/how-to/high-availability.md#change-a-setting";
const REPLICA_DIFFERS: Check = Check {
    name: "replica-differs",
    severity: Risk,
    risk: "the node behaves differently after a failover",
    remedy: SAME_SETTINGS,
};
const TWIN: Check = Check {
    name: "replica-twin",
    severity: Risk,
    risk: "if a copy leads and advertises its original's address, calls miss the leader",
    remedy: "stop the copy, or give it its own name and api.advertise: \
             docs/how-to/high-availability.md#give-each-replica-its-own-name",
};
const FRONT_DIFFERS: Check = Check {
    name: "front-differs",
    severity: Risk,
    risk: "whether a peer is reached, and how, depends on the front",
    remedy: SAME_SETTINGS,
};
const GATEWAY_DIFFERS: Check = Check {
    name: "gateway-differs",
    severity: Risk,
    risk: "a client or a webhook that works with one gateway can fail with another",
    remedy: SAME_SETTINGS,
};

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        super::{super::presence::tests::row, testing::checks},
        *,
    };

    fn settings(hashes: &[(&str, u32)]) -> Fingerprints {
        hashes.iter().map(|(name, hash)| ((*name).to_owned(), *hash)).collect()
    }

    fn texts(findings: &[Finding]) -> Vec<String> {
        findings.iter().map(|found| format!("{}: {}", found.subject, found.finding)).collect()
    }

    #[test]
    fn a_standby_is_named_with_each_setting_in_which_it_differs_from_the_leader() {
        let replica = |name, hashes: &[_]| {
            let mut row = row(name, 1);
            row.presence.settings = settings(hashes).0;
            row
        };
        let own = replica('c', &[("alias", 1), ("color", 1), ("operators.roles", 1)]);
        let other = replica('a', &[("alias", 2), ("color", 1), ("operators.roles", 2)]);
        let found = judge_replicas(&Live { own, others: vec![other, replica('b', &[("alias", 1)])] });
        assert_eq!(checks(&found), "replica-differs");
        assert_eq!(texts(&found), ["replica a: it differs from replica c in alias, operators.roles"]);
    }

    #[test]
    fn every_replica_names_both_twins() {
        for (own, others) in [(row('a', 3), [row('a', 1), row('b', 2)]), (row('b', 2), [row('a', 1), row('a', 3)])] {
            let found = judge_names(&Live { own, others: others.into() });
            assert_eq!(checks(&found), "replica-twin");
            assert_eq!(texts(&found), ["replica a: the processes at 10.0.0.1:9736 and 10.0.0.3:9736 have this name"]);
        }
        let shortened_alike = PresenceRow { name_hash: 0, ..row('a', 2) };
        assert!(judge_names(&Live { own: row('a', 1), others: vec![shortened_alike] }).is_empty());
    }

    #[test]
    fn a_front_without_settings_hides_no_difference_between_the_others() {
        let front = |name: &str, mode| (name.to_owned(), settings(&[("tor.mode", mode), ("replicas.timeout_ms", 5)]));
        let fronts = [("a".to_owned(), Fingerprints::default()), front("b", 1), front("c", 2)];
        let found = judge_fronts(&fronts, &settings(&[("fronts.timeout_ms", 5)]));
        assert_eq!(checks(&found), "front-differs");
        assert_eq!(texts(&found), ["front c: it differs from front b in tor.mode"]);
        let found = judge_fronts(&fronts[..2], &settings(&[("fronts.timeout_ms", 6)]));
        assert_eq!(texts(&found), ["front b: it differs from the leader in timeout_ms"]);
    }

    #[test]
    fn gateways_differ_for_as_long_as_both_report() {
        let mut gateways = GatewaySettings::default();
        let start = Instant::now();
        for (second, hash, check) in [(0, 1, ""), (1, 1, ""), (2, 2, "gateway-differs"), (11, 2, "")] {
            let now = start + Duration::from_secs(second);
            gateways.hear("gateway/host".into(), settings(&[("api.token_key", hash)]), now);
            assert_eq!(checks(&gateways.judge(now)), check, "after {second} s");
        }
    }

    #[test]
    fn reports_take_bounded_memory() {
        let mut gateways = GatewaySettings::default();
        let now = Instant::now();
        gateways.hear("long".into(), settings(&[(&"x".repeat(LONGEST_NAME + 1), 1)]), now);
        gateways.hear("many".into(), (0..=MOST_SETTINGS).map(|number| (number.to_string(), 1)).collect(), now);
        assert!(gateways.0.is_empty());
        (0..1000).for_each(|number| gateways.hear(number.to_string(), settings(&[("receipts", 1)]), now));
        assert_eq!(gateways.0.len(), MOST_GATEWAYS);
    }
}
