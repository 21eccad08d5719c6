//! What `holdfast doctor` makes of the replicas' answers.

use std::time::SystemTime;

use super::*;

fn replica(name: &str, leading: bool, ahead: u64, severities: &[v1::FindingSeverity]) -> Fake {
    let finding = |severity: &v1::FindingSeverity| v1::Finding {
        check: "theirs".into(),
        severity: (*severity).into(),
        finding: "a\u{1b}[2Jb".into(),
        ..Default::default()
    };
    let answer = v1::DiagnoseResponse {
        findings: severities.iter().map(finding).collect(),
        replica: name.into(),
        leading,
        answer_time: Some((SystemTime::now() + Duration::from_secs(ahead)).into()),
        ..Default::default()
    };
    Fake::leading().answers("diagnose", &answer)
}

fn checks(output: &Output) -> Vec<&str> {
    output.json["findings"].as_array().unwrap().iter().map(|found| found["check"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn the_worst_finding_decides_the_exit_code() {
    use v1::FindingSeverity::{Note, Outage, Risk};
    for (severities, exit) in
        [(&[Note][..], Exit::Ok), (&[Note, Risk], Exit::Config), (&[Risk, Outage], Exit::Unavailable)]
    {
        let trust = Trust::new();
        let (endpoint, _stop) = trust.start(replica("a", true, 0, severities)).await;
        let output = operate(&trust, &[&endpoint], &["doctor"]).await.unwrap();
        assert_eq!(output.exit, exit, "{}", output.text);
        assert!(!output.text.contains('\u{1b}'), "{}", output.text);
    }
}

#[tokio::test]
async fn equal_findings_are_merged_and_the_command_adds_its_own() {
    let trust = Trust::new();
    let note = [v1::FindingSeverity::Note];
    let (a, _stop) = trust.start(replica("a", false, 0, &note)).await;
    let (b, _stop) = trust.start(replica("b", false, 3600, &note)).await;
    let dead = address(&listen().await);
    let output = operate(&trust, &[&a, &b, &dead], &["doctor", "--channel-backup", &trust.file("none")]).await.unwrap();
    assert_eq!(
        checks(&output),
        ["replica-down", "leader", "clock", "channel-backup", "theirs", "pins-unset"],
        "{}",
        output.text
    );
    assert_eq!(output.json["findings"][4]["replicas"], serde_json::json!(["a", "b"]));
}

#[tokio::test]
async fn a_standby_does_not_hide_the_findings_of_a_leader_with_its_name() {
    use v1::FindingSeverity::{Note, Outage};
    let trust = Trust::new();
    let (standby, _stop) = trust.start(replica("a", false, 0, &[Note])).await;
    let (leader, _stop) = trust.start(replica("a", true, 0, &[Note, Outage])).await;
    let output = operate(&trust, &[&standby, &leader], &["doctor"]).await.unwrap();
    assert_eq!((checks(&output)[0], output.exit), ("theirs", Exit::Unavailable), "{}", output.text);
    assert_eq!(output.json["findings"][1]["replicas"], serde_json::json!(["a"]));
}

#[tokio::test]
async fn a_doctor_that_cannot_begin_does_not_exit_like_one_that_found_a_risk() {
    let (trust, dead) = (Trust::new(), address(&listen().await));
    let failure = operate(&trust, &[&dead], &["doctor", "--key", &trust.file("none")]).await.unwrap_err();
    assert_eq!(failure.exit, Exit::Unavailable, "{failure}");
}

#[tokio::test]
async fn a_refused_certificate_is_named_instead_of_a_restart() {
    let (trust, other) = (Trust::new(), Trust::new());
    let (refused, _stop) = other.start(Fake::leading()).await;
    let down = v1::Finding { check: "signer-down".into(), subject: format!("signer {refused}"), ..Default::default() };
    let answer = v1::DiagnoseResponse { findings: vec![down], leading: true, ..Default::default() };
    let (leader, _stop) = trust.start(Fake::leading().answers("diagnose", &answer)).await;
    let text = operate(&trust, &[&leader, &refused], &["doctor"]).await.unwrap().text;
    assert_eq!(["another CA", "renew its certificate"].map(|words| text.matches(words).count()), [2, 2], "{text}");
}

#[tokio::test]
async fn each_forecast_is_shown_once_and_says_why_it_lacks_a_figure() {
    let forecast = |subject: &str, limit, growth_per_day, days_left| v1::Forecast {
        name: "disk".into(),
        subject: subject.into(),
        unit: "bytes".into(),
        used: 1_500_000_000,
        limit,
        growth_per_day,
        days_left,
    };
    let forecasts = vec![
        forecast("busy", Some(2_000_000_000), Some(5_000_000), Some(100)),
        forecast("new", Some(2_000_000_000), None, None),
        forecast("idle", Some(2_000_000_000), Some(-4000), None),
        forecast("unlimited", None, Some(12), None),
    ];
    let answer = |name: &str| {
        let answer = v1::DiagnoseResponse { replica: name.into(), forecasts: forecasts.clone(), ..Default::default() };
        Fake::leading().answers("diagnose", &answer)
    };
    let trust = Trust::new();
    let (a, _stop) = trust.start(answer("a")).await;
    let (b, _stop) = trust.start(answer("b")).await;
    let (older, _stop) = trust.start(replica("older", true, 0, &[])).await;
    let output = operate(&trust, &[&a, &b, &older], &["doctor"]).await.unwrap();
    let rows = output.text.lines().filter(|line| line.contains(" disk "));
    assert_eq!(
        rows.map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect::<Vec<_>>(),
        [
            "busy disk 1.5 GB 2.0 GB 5 MB 100",
            "new disk 1.5 GB 2.0 GB measuring unknown",
            "idle disk 1.5 GB 2.0 GB -4 kB not growing",
            "unlimited disk 1.5 GB not set 12 bytes unknown",
        ]
    );
    assert_eq!(output.json["forecasts"][0]["days_left"], 100);
    assert!(output.json["forecasts"][1]["days_left"].is_null());
    assert!(!operate(&trust, &[&older], &["doctor"]).await.unwrap().text.contains("Growth"));
}

#[tokio::test]
async fn a_dead_standby_is_a_risk() {
    let trust = Trust::new();
    let (leader, _stop) = trust.start(replica("a", true, 0, &[])).await;
    let dead = address(&listen().await);
    let output = operate(&trust, &[&dead, &leader], &["doctor"]).await.unwrap();
    assert_eq!((checks(&output)[0], output.exit), ("replica-down", Exit::Config), "{}", output.text);
}
