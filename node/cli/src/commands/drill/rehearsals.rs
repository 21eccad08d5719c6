//! Makes the signers and the replicas rehearse, and reports what they find.

use std::time::{Duration, Instant};

use holdfast_proto::{
    error::Error,
    node::v1::{DiagnoseRequest, DiagnoseResponse, Finding, FindingSeverity},
    signer::v1::{GetNodeInfoRequest, GetNodeInfoResponse, RehearseRequest, Watchtower},
    signers::Signers,
};

use super::{Report, until};
use crate::{
    cluster::{Call, Client, Cluster},
    failure::Failure,
};

/// A watchtower's round can wait half a minute for its bitcoind.
const PATIENCE: Duration = Duration::from_secs(60);

pub async fn of_signer(signers: &Signers, endpoint: &str, node_id: &str, report: &mut Report) {
    let (subject, began) = (format!("signer {endpoint}"), Instant::now());
    let info = async || {
        let ask = signers.on_one(endpoint, GetNodeInfoRequest {}, async |mut c, it| c.get_node_info(it).await);
        ask.await.map_err(|error| error.to_string())
    };
    let is_ours = |info: GetNodeInfoResponse| match hex::encode(&info.node_id) == node_id {
        true => Ok(info),
        false => Err("it signs for another node".to_owned()),
    };
    let answer = info().await.and_then(is_ours);
    report.add("signer", &subject, began, answer.as_ref().map_err(Clone::clone).and_then(can_sign));
    if answer.is_err() {
        return;
    }

    let began = Instant::now();
    let rehearsed = async {
        let ask = signers.on_one(endpoint, RehearseRequest {}, async |mut c, it| c.rehearse(it).await);
        ask.await.map_err(|error| match error {
            Error::Refused { why, .. } => why,
            error => error.to_string(),
        })?;
        let ended = async || {
            let setup = info().await?.setup.unwrap_or_default();
            match setup.rehearsals.iter().find(|it| it.pending) {
                Some(slow) => Err(format!("that of its {} has not ended within {PATIENCE:?}", slow.name)),
                None => Ok(setup),
            }
        };
        until(PATIENCE, ended).await
    };
    let setup = match rehearsed.await {
        Ok(setup) => setup,
        Err(why) => return report.add("rehearsals", &subject, began, Err(why)),
    };
    for rehearsal in &setup.rehearsals {
        let mut result = verdict(&rehearsal.name, &rehearsal.problem);
        if let ("watchtower", Some(tower)) = (rehearsal.name.as_str(), &setup.watchtower) {
            result = result.and_then(|passed| can_act(tower).map(|()| passed));
        }
        report.add(&rehearsal.name, &subject, began, result);
    }
    if setup.watchtower.is_none() {
        report.skip("watchtower", &format!("{subject} has no bitcoind of its own"));
    }
}

/// Returns the names of the standbys that no front reaches.
pub async fn of_replicas(cluster: &Cluster, report: &mut Report) -> Result<Vec<String>, Failure> {
    let mut unreached = Vec::new();
    let mut answers = Vec::<DiagnoseResponse>::new();
    let mut outages = std::collections::BTreeSet::new();
    let mut judge = |answer: &DiagnoseResponse, began: Instant, report: &mut Report| {
        let subject = format!("replica {}", answer.replica);
        let own = answer.rehearsals.iter().find(|it| it.subject == subject);
        let result = own.ok_or_else(|| "it reports no rehearsal of its own".to_owned());
        let result = result.and_then(|own| verdict(&own.name, &own.problem));
        report.add(own.map_or("replica", |own| &own.name), &subject, began, result);
        for outage in answer.findings.iter().filter(|it| is_broken(it)) {
            if outages.insert((outage.check.clone(), outage.subject.clone())) {
                report.add("doctor", &outage.subject, began, Err(outage.finding.clone()));
            }
        }
    };
    for replica in cluster.look(false).await? {
        let began = Instant::now();
        match cluster.diagnose(&replica).await.map_err(|failure| failure.message) {
            // Two addresses may lead to one replica.
            Ok(answer) if answers.iter().any(|seen| seen.replica == answer.replica) => {}
            Ok(answer) => {
                judge(&answer, began, report);
                if lacks_fronts(&answer) {
                    unreached.push(answer.replica.clone());
                }
                answers.push(answer);
            }
            Err(why) => report.add("replica", &format!("replica {}", replica.endpoint), began, Err(why)),
        }
    }
    // Standbys pass their rehearsals even if none of them can get the lock.
    if !answers.iter().any(|answer| answer.leading) {
        let began = Instant::now();
        match wait_for_leader(cluster).await {
            Some(answer) => judge(&answer, began, report),
            None => {
                report.add("doctor", "replicas", began, Err("none that answers leads: run `holdfast doctor`".into()))
            }
        }
    }
    if report.steps.iter().all(|step| step.name != "standby") {
        report.skip("standby", "there is none among the endpoints");
    }
    Ok(unreached)
}

/// One round can miss the leader, during a takeover or behind a load balancer. This looks for it until `--timeout`.
async fn wait_for_leader(cluster: &Cluster) -> Option<DiagnoseResponse> {
    let ask = cluster.on_leader(Call::Quick(None), async |mut c: Client| c.diagnose(DiagnoseRequest {}).await);
    ask.await.ok().filter(|answer| answer.leading)
}

/// Whether a handover to this standby might leave the node without peers. That fails no step, because a load balancer sends
/// fronts only to the leader. Only the operator can tell this from a fault, and does so by accepting the risk.
pub fn lacks_fronts(answer: &DiagnoseResponse) -> bool {
    answer.findings.iter().any(|found| found.check == "standby-fronts" && found.severity() == FindingSeverity::Risk)
}

/// Some parts can be down while payments flow. That is only a risk, but a drill must not pass without them.
fn is_broken(found: &Finding) -> bool {
    let is_down = ["postgres-down", "postgres-lock", "guard-down", "screener-none", "webhook-unattended"]
        .contains(&found.check.as_str());
    let is_damaged = found.check == "channel-history-damaged";
    found.severity() == FindingSeverity::Outage
        || ((is_down || is_damaged) && found.severity() == FindingSeverity::Risk)
}

fn can_sign(info: &GetNodeInfoResponse) -> Result<String, String> {
    match (info.not_ready_reason.as_str(), info.paused_by.as_str()) {
        ("", "") => Ok("it signs, and its guard writes".into()),
        ("", by) => Err(format!("{by} has paused signing")),
        (why, _) => Err(why.into()),
    }
}

fn can_act(tower: &Watchtower) -> Result<(), String> {
    let Watchtower { problem, reserve_sat, reserve_needed_sat, stuck_claims } = tower;
    match reserve_sat {
        _ if !problem.is_empty() => Err(problem.clone()),
        _ if *stuck_claims > 0 => Err(format!("claims that it cannot publish or pay for: {stuck_claims}")),
        Some(sat) if sat >= reserve_needed_sat => Ok(()),
        Some(sat) => Err(format!("its reserve has {sat}sat, and needs {reserve_needed_sat}sat")),
        None => Err("it has not found its reserve yet, which takes minutes after a start: try again".into()),
    }
}

fn verdict(name: &str, problem: &str) -> Result<String, String> {
    let passed = match name {
        _ if !problem.is_empty() => return Err(problem.into()),
        "custody" => "the seed opens",
        "aws-custody" | "vault-custody" => "its files are unchanged",
        "custody-check" => "its last daily check has opened the seed",
        "watchtower" => "it could close every channel",
        "standby" => "it has read the node, and could lead",
        "channel-export" => "it lists every open channel",
        _ => "it has found nothing",
    };
    Ok(passed.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watchtower_passes_only_if_it_sees_the_chain_and_knows_that_it_can_pay() {
        let sound = Watchtower { reserve_sat: Some(9), reserve_needed_sat: 9, ..Default::default() };
        assert_eq!(can_act(&sound), Ok(()));
        for broken in [
            Watchtower { reserve_sat: None, ..sound.clone() },
            Watchtower { reserve_sat: Some(8), ..sound.clone() },
            Watchtower { problem: "is 10 blocks behind".into(), ..sound.clone() },
            Watchtower { stuck_claims: 1, ..sound },
        ] {
            assert!(can_act(&broken).is_err(), "{broken:?}");
        }
    }

    #[test]
    fn a_drill_fails_if_the_history_of_a_channel_is_damaged() {
        let severity = FindingSeverity::Risk.into();
        assert!(is_broken(&Finding { check: "channel-history-damaged".into(), severity, ..Default::default() }));
        assert!(!is_broken(&Finding { check: "channel-history".into(), severity, ..Default::default() }));
    }

    #[test]
    fn p10_a_drill_fails_with_a_stuck_lock() {
        let severity = FindingSeverity::Risk.into();
        assert!(is_broken(&Finding { check: "postgres-lock".into(), severity, ..Default::default() }));
    }
}
