//! Tells a standby that no replica leads. The lock in Postgres cannot, because a frozen process may hold it.

use holdfast_doctor::Check;
use holdfast_proto::{
    node::v1::{Finding, FindingSeverity::Outage},
    signer::v1::GetNodeInfoResponse,
};

/// A leader reports to each signer every second, and a takeover interrupts that only briefly.
const MAX_SILENCE_MS: u64 = 10_000;

const NO_LEADER: Check = Check {
    name: "leader",
    severity: Outage,
    risk: "payments wait",
    remedy: "run `holdfast doctor`, and read the standbys' logs",
};

/// Judges the answers of all signers. One that is not ready may be refusing the leader's reports.
pub(in crate::replica) fn judge(signers: &[Option<GetNodeInfoResponse>]) -> Option<Finding> {
    let ready = signers.iter().flatten().filter(|info| info.not_ready_reason.is_empty());
    let silent_ms = ready.map(|info| info.leader_silent_ms).min()?;
    (silent_ms > MAX_SILENCE_MS)
        .then(|| NO_LEADER.found("replicas", format!("the signers have heard no leader for {} s", silent_ms / 1000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p10_it_is_an_outage_when_no_ready_signer_hears_a_leader() {
        let silent = |leader_silent_ms| GetNodeInfoResponse { leader_silent_ms, ..Default::default() };
        assert_eq!(judge(&[Some(silent(11_000)), None]).unwrap().severity(), Outage);
        assert_eq!(judge(&[Some(silent(11_000)), Some(silent(900))]), None);
        let unready = GetNodeInfoResponse { not_ready_reason: "no guard".into(), ..silent(11_000) };
        assert_eq!(judge(&[Some(unready), None]), None);
    }
}
