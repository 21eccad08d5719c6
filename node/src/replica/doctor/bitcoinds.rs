//! Judges the bitcoinds.

use std::time::Duration;

use bitcoin::Network;
use holdfast_chain::{Audit, Status};
use holdfast_doctor::Check;
use holdfast_proto::node::v1::{
    Finding,
    FindingSeverity::{Note, Outage, Risk},
};

/// The main network has not been without a block for so long since its first years.
const STALE: Duration = Duration::from_secs(3 * 3600);

pub(super) fn judge(status: &Status, tip_age: Option<Duration>, network: Network) -> Vec<Finding> {
    let Status { endpoints, trouble, .. } = status;
    let check = if endpoints.iter().any(|one| one.trouble.is_none()) { ONE_DOWN } else { DOWN };
    let down =
        endpoints.iter().filter_map(|one| Some(check.found(&format!("bitcoind {}", one.name), one.trouble.as_ref()?)));
    let mut all: Vec<_> = down.collect();
    if all.is_empty() {
        all.extend(trouble.iter().map(|why| DOWN.found("bitcoinds", why)));
    }
    if let Some(age) = tip_age.filter(|age| *age > STALE && network != Network::Regtest) {
        all.push(ISOLATED.found("bitcoinds", format!("their newest block is {} hours old", age.as_secs() / 3600)));
    }
    if endpoints.len() == 1 {
        all.push(SINGLE.found("bitcoinds", "there is only one"));
    }
    if let Some(oldest) = endpoints.iter().map(|one| one.pruned_below).min().flatten() {
        all.push(PRUNED.found("bitcoinds", format!("none has the blocks below {oldest}")));
    }
    all
}

pub(super) fn judge_audit(audit: &Audit) -> impl Iterator<Item = Finding> {
    let subject = format!("bitcoind {}", audit.name);
    let rights = format!("it does not allow {}", audit.forbidden.join(","));
    let rows = [
        (!audit.forbidden.is_empty()).then(|| RIGHTS.found(&subject, rights)),
        audit
            .large_request_failure
            .as_ref()
            .map(|why| PROXY.found(&subject, format!("a full block does not reach it: {why}"))),
        audit
            .scan_failure
            .as_ref()
            .map(|why| TIMEOUT.found(&subject, format!("a search of its UTXO set fails: {why}"))),
        audit.has_no_estimator.then(|| FEES.found(&subject, "it does not estimate fees")),
        (!audit.strict_options.is_empty()).then(|| RELAY.found(&subject, audit.strict_options.join(", "))),
        audit.is_before_30.then(|| OLD.found(&subject, "it is older than Bitcoin Core 30")),
    ];
    rows.into_iter().flatten()
}

const RIGHTS: Check = Check {
    name: "bitcoind-rights",
    severity: Risk,
    risk: "a close, a claim or a recovery may fail when you need it",
    remedy: "add these calls to its rpcwhitelist, and let any proxy pass them: docs/how-to/bitcoinds.md",
};
const PROXY: Check = Check {
    name: "bitcoind-proxy",
    severity: Risk,
    risk: "it cannot check the blocks of your other bitcoinds, so the node may follow the chain late",
    remedy: "let its proxy pass requests of 16 MB: docs/how-to/bitcoinds.md",
};
const TIMEOUT: Check = Check {
    name: "bitcoind-timeout",
    severity: Risk,
    risk: "a rescue cannot find UTXOs through it, and the node cannot verify public channels from pruned blocks",
    remedy: "let its proxy wait 30 minutes for an answer: docs/how-to/bitcoinds.md",
};
const FEES: Check = Check {
    name: "bitcoind-fees",
    severity: Risk,
    risk: "the node may bid too little in fees, and a new leader on mainnet waits for an estimate",
    remedy: "remove `blocksonly` from its configuration",
};
const RELAY: Check = Check {
    name: "bitcoind-relay",
    severity: Risk,
    risk: "it may refuse a force-close, a claim or a fee bump",
    remedy: "remove these options from its configuration: docs/how-to/bitcoinds.md#relay-options",
};
const OLD: Check = Check {
    name: "bitcoind-old",
    severity: Note,
    risk: "it gets no security fixes. Before version 28, a force-close also stalls in a full mempool",
    remedy: "upgrade it",
};
const DOWN: Check = Check {
    name: "bitcoind-down",
    severity: Outage,
    risk: "without a bitcoind, the node cannot claim its money in time, and no replica can take over",
    remedy: "start or repair it: docs/how-to/bitcoinds.md",
};
const ONE_DOWN: Check =
    Check { severity: Risk, risk: "the node works, but has one bitcoind less to fall back on", ..DOWN };
const ISOLATED: Check = Check {
    name: "bitcoind-stale",
    severity: Outage,
    risk: "the node misses deadlines and breaches",
    remedy: "check their peers with `bitcoin-cli getconnectioncount`, and whether the replica's clock is ahead",
};
const SINGLE: Check = Check {
    name: "bitcoind-single",
    severity: Risk,
    risk: "while it is down, no replica can take over. A new one syncs for days",
    remedy: "add a second one: docs/how-to/bitcoinds.md",
};
const PRUNED: Check = Check {
    name: "bitcoind-pruned",
    severity: Note,
    risk: "a rescan or a recovery cannot search these blocks",
    remedy: "keep one bitcoind with all blocks",
};

#[cfg(test)]
mod tests {
    use holdfast_chain::EndpointStatus;

    use super::{super::testing::checks, *};

    #[test]
    fn a_missing_right_and_an_old_version_have_their_findings() {
        let found = |audit| checks(&judge_audit(&audit).collect::<Vec<_>>());
        assert_eq!(found(Audit::default()), "");
        assert_eq!(found(Audit { forbidden: vec!["submitpackage"], ..Audit::default() }), "bitcoind-rights");
        assert_eq!(found(Audit { is_before_30: true, ..Audit::default() }), "bitcoind-old");
        assert_eq!(found(Audit { has_no_estimator: true, ..Audit::default() }), "bitcoind-fees");
        assert_eq!(found(Audit { strict_options: vec!["dust"], ..Audit::default() }), "bitcoind-relay");
        assert_eq!(found(Audit { large_request_failure: Some("413".into()), ..Audit::default() }), "bitcoind-proxy");
        assert_eq!(found(Audit { scan_failure: Some("504".into()), ..Audit::default() }), "bitcoind-timeout");
    }

    #[test]
    fn only_the_last_bitcoind_makes_an_outage() {
        let one = |is_down: bool| EndpointStatus {
            name: "a".into(),
            trouble: is_down.then(|| "refused".into()),
            took: None,
            height: None,
            pruned_below: None,
        };
        for (are_down, severity) in [([true, false], Risk), ([true, true], Outage)] {
            let status = Status { endpoints: are_down.map(one).into(), ..Status::default() };
            assert_eq!(judge(&status, None, Network::Bitcoin)[0].severity(), severity);
        }
    }

    #[test]
    fn each_fault_of_the_bitcoinds_has_its_finding() {
        let one = |trouble: Option<&str>, pruned_below| EndpointStatus {
            name: "a".into(),
            trouble: trouble.map(Into::into),
            took: None,
            height: None,
            pruned_below,
        };
        let (well, pruned) = (|| one(None, None), || one(None, Some(9)));
        for (endpoints, hours, network, check) in [
            (vec![well(), pruned()], 3, Network::Bitcoin, ""),
            (vec![well(), well()], 4, Network::Regtest, ""),
            (vec![well(), well()], 4, Network::Bitcoin, "bitcoind-stale"),
            (vec![well(), one(Some("behind"), None)], 0, Network::Bitcoin, "bitcoind-down"),
            (vec![pruned()], 0, Network::Bitcoin, "bitcoind-single bitcoind-pruned"),
        ] {
            let status = Status { endpoints, ..Status::default() };
            assert_eq!(checks(&judge(&status, Some(Duration::from_secs(hours * 3600)), network)), check);
        }
    }
}
