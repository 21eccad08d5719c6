//! How `holdfast drill` and `doctor` find the leader. There is no signer here, so only the drill's step `doctor` is judged.

use tokio::{io::copy_bidirectional, net::TcpStream};

use super::*;

#[tokio::test]
async fn a_drill_examines_a_leader_that_its_first_round_has_missed() {
    let severity = v1::FindingSeverity::Outage.into();
    let outage = v1::Finding { severity, finding: "no front".into(), ..Default::default() };
    for (findings, failures) in [(vec![], vec![]), (vec![outage], vec!["no front"])] {
        let trust = Trust::new();
        let answer = v1::DiagnoseResponse { leading: true, findings, ..Default::default() };
        let (leader, _stop) = trust.start(Fake::leading().answers("diagnose", &answer)).await;
        let standby = Fake::standing_by("", "");
        let asked = standby.asked.clone();
        let (mut target, _stop) = trust.start(standby).await;
        // As in a takeover or behind a load balancer, one address leads first to a standby, and then to the leader.
        let balancer = listen().await;
        let endpoint = address(&balancer);
        tokio::spawn(async move {
            while let Ok((mut client, _)) = balancer.accept().await {
                if asked.take_all().iter().any(|(call, _)| *call == "diagnose") {
                    target.clone_from(&leader);
                }
                let mut server = TcpStream::connect(target.as_str()).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
            }
        });
        assert_eq!(failures_of_doctor(&trust, &endpoint, "30s").await, failures);
    }
}

#[tokio::test]
async fn behind_a_load_balancer_the_replica_that_has_answered_is_examined() {
    let trust = Trust::new();
    let answer = v1::DiagnoseResponse { leading: true, ..Default::default() };
    let fake = Fake::leading().answers("diagnose", &answer);
    let asked = fake.asked.clone();
    let (leader, _stop) = trust.start(fake).await;
    let (standby, _stop) = trust.start(Fake::standing_by("", "")).await;
    let balancer = listen().await;
    let config = trust.settings(&[address(&balancer).as_str()]);
    tokio::spawn(async move {
        for target in std::iter::once(leader).chain(std::iter::repeat(standby)) {
            let (mut client, _) = balancer.accept().await.unwrap();
            let mut server = TcpStream::connect(target.as_str()).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let output = holdfast(&["--config", config.as_str(), "doctor"]).await.unwrap();
    assert!(asked.take_all().iter().any(|(call, _)| *call == "diagnose"));
    let findings = output.json["findings"].as_array().unwrap();
    assert!(findings.iter().all(|found| found["subject"] != "replicas"), "{findings:?}");
}

#[tokio::test]
async fn p10_a_drill_fails_without_a_leader_even_if_a_standby_names_one() {
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(Fake::standing_by("b", "")).await;
    assert_eq!(failures_of_doctor(&trust, &endpoint, "3s").await, ["none that answers leads: run `holdfast doctor`"]);
}

async fn failures_of_doctor(trust: &Trust, endpoint: &str, timeout: &str) -> Vec<String> {
    let config = trust.settings(&[endpoint]);
    let line = ["--config", config.as_str(), "--timeout", timeout, "drill", "--keep-leader", "--signer", endpoint];
    let output = holdfast(&line).await.unwrap();
    let steps = output.json["steps"].as_array().unwrap();
    let failed = steps.iter().filter(|step| step["step"] == "doctor" && step["result"] == "failed");
    failed.map(|step| step["detail"].as_str().unwrap().to_owned()).collect()
}
