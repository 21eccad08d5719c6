//! `holdfast doctor` finds each fault of a real deployment, and forgets it once it is mended.

use std::collections::BTreeSet;

use holdfast_local::{Deployment, Probe, host::shift_clock, kernel::has_landlock, web};
use holdfast_proto::pki::LEAF_LIFETIME;
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration};
use serde_json::Value;

/// What the test's deployment lacks from the start.
const ALWAYS: [&str; 7] = [
    "guard-copies",
    "operator-uncapped",
    "postgres-archive",
    "postgres-checksums",
    "postgres-copies",
    "postgres-durability",
    "seed-backup",
];

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_finds_what_is_broken() {
    let builder = Deployment::builder().replicas(2).signers(2).bitcoinds(2).counterparties(&["alice"]).durable(false);
    let builder =
        builder.node_tables("[doctor.acknowledged]\npostgres-durability = 'a test'\nsigner-paused = 'in vain'\n");
    let scene = Scene::start(builder).await.unwrap();
    scene.fill_reserve(bitcoin::Amount::from_sat(1_000_000)).await.unwrap();
    let file = scene.folder().join("channels.json").display().to_string();
    let finds = async |exit: i32, checks: &[&str]| {
        let unconfined = (!has_landlock()).then_some(&"signer-confinement");
        let wanted: BTreeSet<_> = ALWAYS.iter().chain(checks).chain(unconfined).map(ToString::to_string).collect();
        let is_found = async || {
            let output = scene.cli(&["doctor", "--channel-backup", &file]);
            let report = super::report(&output)?;
            let findings = report["findings"].as_array().into_iter().flatten();
            let found: BTreeSet<_> = findings.filter_map(|found| Some(found["check"].as_str()?.to_owned())).collect();
            let is_right = found == wanted && output.status.code() == Some(exit);
            Ok(Probe::when(is_right, (), || format!("{}: {report:#}", output.status)))
        };
        scene.wait_for(&format!("the doctor to find {checks:?}"), PROMPT, is_found).await.unwrap();
    };
    finds(78, &["channel-backup"]).await;
    scene.ok(&["channel-backup", "export", "--out", &file]);
    finds(78, &[]).await;
    // The signers measure while they are confined.
    let report: Value = serde_json::from_slice(&scene.cli(&["doctor"]).stdout).unwrap();
    let forecasts = report["forecasts"].as_array().unwrap();
    let measured = |name| forecasts.iter().filter(|it| it["name"] == name && it["used"].as_i64() > Some(0)).count();
    assert_eq!(["replica-memory", "signer-disk", "signer-memory"].map(measured), [2; 3], "{report:#}");
    let health = scene.leader().await.unwrap().0.health();
    let metrics = web::get(&health, "/metrics").await.unwrap().body;
    let archive = r#"holdfast_doctor_findings{check="postgres-archive",severity="risk"}"#;
    assert_eq!(web::metric(&metrics, archive), Some(1.0));
    let durability =
        |severity| format!(r#"holdfast_doctor_findings{{check="postgres-durability",severity="{severity}"}}"#);
    assert_eq!(["risk", "note"].map(|severity| web::metric(&metrics, &durability(severity)).is_some()), [false, true]);
    assert!(web::get(&health, "/").await.unwrap().body.contains("does not archive its write-ahead log"));

    scene.fund_all(1, bitcoin::Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_to(scene.alice(), 1_000_000).await.unwrap();
    finds(78, &["channel-backup"]).await;
    scene.ok(&["channel-backup", "export", "--out", &file]);

    let (standby, signer, bitcoind) = (scene.standby().await.unwrap(), &scene.signers()[1], &scene.bitcoinds()[1]);
    scene.postgres().administer("SELECT pg_create_physical_replication_slot('forgotten', true)").await.unwrap();
    standby.kill().unwrap();
    signer.kill().unwrap();
    bitcoind.stop().unwrap();
    let wanted = ["postgres-slot", "replica-down", "replica-single", "signer-down", "bitcoind-down"];
    let says = async |checks: &[&str]| {
        let is_said = async || {
            let text = String::from_utf8(scene.holdfast(&["doctor"]).output()?.stdout)?;
            Ok(Probe::when(checks.iter().all(|check| text.contains(&format!("[{check}]"))), (), || text.clone()))
        };
        scene.wait_for(&format!("the doctor to say {checks:?}"), PROMPT, is_said).await.unwrap();
    };
    says(&wanted).await;

    scene.postgres().administer("SELECT pg_drop_replication_slot('forgotten')").await.unwrap();
    add_to_configuration(signer.configuration(), "[rules]\ndust_exposure_sat = 1234567\n").unwrap();
    add_to_configuration(standby.configuration(), "[wallet]\nreserve_per_channel_sat = 9000000\n").unwrap();
    bitcoind.start().await.unwrap();
    signer.start().await.unwrap();
    standby.start().await.unwrap();
    finds(78, &["signer-differs", "replica-differs"]).await;
    scene.take_over().await.unwrap();
    scene.ok(&["signer", "pause"]);
    finds(69, &["signer-differs", "replica-differs", "signer-paused", "reserve"]).await;
    scene.ok(&["signer", "resume"]);

    scene.postgres().administer("ALTER DATABASE holdfast SET default_transaction_read_only = on").await.unwrap();
    says(&["postgres-read-only"]).await;

    // The replicas cannot tell who leads now, and still answer the doctor.
    scene.postgres().kill().unwrap();
    says(&["postgres-down", "signer-differs"]).await;
    // Without Postgres, no leader can check the ledger.
    scene.skip_last_ledger_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_finds_wrong_clocks_and_certificates_that_expire_soon() {
    let scene = Scene::start(Deployment::builder().replicas(1).isolated().durable(false)).await.unwrap();
    let finds = async |wanted: &[&str]| {
        let is_found = async || {
            let text = String::from_utf8(scene.holdfast(&["doctor"]).output()?.stdout)?;
            let found = ["[certificate] replica", "[clock] signer"].into_iter().filter(|one| text.contains(one));
            Ok(Probe::when(text.contains("risks: ") && found.eq(wanted.iter().copied()), (), || text.clone()))
        };
        scene.wait_for(&format!("the doctor to find {wanted:?}"), PROMPT, is_found).await.unwrap();
    };
    let [signer, replica] =
        [scene.signer().configuration(), scene.replicas()[0].configuration()].map(|file| file.parent().unwrap());
    finds(&[]).await;
    shift_clock(signer, 30).unwrap();
    finds(&["[clock] signer"]).await;
    shift_clock(replica, i64::try_from(LEAF_LIFETIME.as_secs()).unwrap() - 86_400).unwrap();
    finds(&["[certificate] replica", "[clock] signer"]).await;
    [signer, replica].into_iter().try_for_each(|folder| shift_clock(folder, 0)).unwrap();
    finds(&[]).await;
}
