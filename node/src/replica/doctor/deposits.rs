//! Judges whether the gateways check on-chain deposits, and whether the leader can prove all of them.

use std::collections::BTreeSet;

use holdfast_config::Fingerprints;
use holdfast_doctor::Check;
use holdfast_proto::node::v1::{Finding, FindingSeverity::Risk};

const SETTING: &str = "deposit_confirmations";

const UNCHECKED: Check = Check {
    name: "deposits-unchecked",
    severity: Risk,
    risk: "a compromised replica can invent an on-chain deposit",
    remedy: "give each gateway the node's deposit_confirmations: docs/how-to/receiving.md#check-on-chain-deposits",
};
const UNPROVEN: Check = Check {
    name: "deposit-proofs",
    severity: Risk,
    risk: "a gateway that checks deposits cannot answer a list that has one of their transactions",
    remedy: "add a bitcoind that has all blocks, until this finding is gone: docs/how-to/bitcoinds.md#prune",
};

/// `pruned` has the heights of the blocks that lack a proof. It is `None` while the leader is still building proofs.
pub(super) fn judge(
    gateways: &[(String, Fingerprints)],
    has_tip: bool,
    pruned: Option<BTreeSet<u32>>,
) -> Option<Finding> {
    // A gateway of 0.9 does not know the setting.
    let reported: Vec<_> = gateways.iter().filter_map(|(_, settings)| settings.0.get(SETTING)).collect();
    if reported.is_empty() {
        return None;
    }
    let pruned = pruned?;
    if let Some(oldest) = pruned.first() {
        let finding = format!("blocks that are pruned, and lack a proof: {}, from block {oldest} on", pruned.len());
        return Some(UNPROVEN.found("wallet", finding));
    }
    let is_off = reported.contains(&&with(0).0[SETTING]);
    (has_tip && is_off).then(|| UNCHECKED.found("gateways", "they believe the replicas about on-chain deposits"))
}

fn with(confirmations: u8) -> Fingerprints {
    let mut settings = Fingerprints::default();
    settings.add(SETTING, confirmations);
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgraded_node_is_asked_for_the_setting_only_once_no_deposit_would_stall() {
        let complete = Some(BTreeSet::new());
        let pruned = Some(BTreeSet::from([7]));
        for (gateway, has_tip, proofs, expected) in [
            (with(0), true, &complete, "deposits-unchecked"),
            (with(0), false, &complete, ""),
            (with(0), true, &None, ""),
            (with(0), true, &pruned, "deposit-proofs"),
            (with(6), true, &pruned, "deposit-proofs"),
            (with(6), true, &complete, ""),
            (Fingerprints::default(), true, &pruned, ""),
        ] {
            let found = judge(&[("shop".into(), gateway)], has_tip, proofs.clone());
            assert_eq!(found.map(|it| it.check).unwrap_or_default(), expected, "{has_tip} {proofs:?}");
        }
    }
}
