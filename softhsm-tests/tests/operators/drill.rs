//! `holdfast drill` exercises each protection, and it and the doctor notice when one could not work.

use std::{collections::BTreeSet, fs, time::Duration};

use bitcoin::Amount;
use holdfast_local::{
    Bitcoind, Deployment, Probe,
    ports::Port,
    process::{Launch, Process},
    web,
};
use holdfast_softhsm_tests::{PROMPT, Scene};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_passes_on_a_sound_node_and_each_broken_precondition_is_found() {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder).await.unwrap();
    scene.fund_all(1, Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_to(scene.alice(), 1_000_000).await.unwrap();
    // An HTLC in flight, so that the watchtower has a claim to check.
    scene.hold_ours(scene.alice(), 30_000).await.unwrap();
    // The watchtower looks again after a block, or else after a minute.
    scene.mine(1).await.unwrap();
    doctor_finds(&scene, &["watchtower-reserve"]).await;
    let steps = drill(&scene, &[], 69).await;
    assert_eq!(
        (having(&steps, "failed"), having(&steps, "skipped")),
        ("watchtower".into(), "channel-backup handover alert".into())
    );

    scene.fill_reserve(Amount::from_sat(5_000_000)).await.unwrap();
    doctor_finds(&scene, &[]).await;
    let (_alertmanager, port) = alertmanager(&scene).await;
    let (url, file) = (port.address().to_string(), scene.folder().join("channels.json").display().to_string());
    scene.ok(&["channel-backup", "export", "--out", &file]);
    let export = fs::read_to_string(&file).unwrap();
    fs::write(&file, export.replace(&scene.alice().node_id().to_string(), &scene.node_id().await.unwrap().to_string()))
        .unwrap();
    assert_eq!(having(&drill(&scene, &["--channel-backup", &file], 69).await, "failed"), "channel-backup");
    fs::write(&file, export).unwrap();
    let before = scene.info().await.unwrap();
    let steps = drill(&scene, &["--alertmanager", &url, "--channel-backup", &file], 0).await;
    let all = "signer custody watchtower channel-export standby channel-backup handover restart handover restart alert";
    assert_eq!(having(&steps, "passed"), all);
    assert!(steps[10]["detail"].as_str().unwrap().contains("is routed to on-call"), "{steps:#?}");
    assert!(web::get(&url, "/api/v2/alerts").await.unwrap().body.contains("HoldfastDrill"));
    let after = scene.info().await.unwrap();
    assert_eq!((after.replica, after.term, after.usable_channel_count), (before.replica, before.term + 2, 1));
    assert!(scene.signer().metric(r#"rehearsal_age_seconds{rehearsal="watchtower"}"#).await.unwrap().is_some());

    // None of these faults stops a payment today.
    let postgres = scene.postgres().client().await.unwrap();
    postgres.batch_execute(r"INSERT INTO holdfast.monitor_updates VALUES (sha256('lost'), 1, '\x00')").await.unwrap();
    doctor_finds(&scene, &["standby-rehearsal"]).await;
    postgres.batch_execute("DELETE FROM holdfast.monitor_updates WHERE channel_id = sha256('lost')").await.unwrap();
    doctor_finds(&scene, &[]).await;
    fs::write(scene.token().pin_file(), "another PIN\n").unwrap();
    let damage = r"REVOKE DELETE ON holdfast.offers FROM holdfast;
        DELETE FROM holdfast.kv WHERE primary_namespace = 'channel-backup';
        UPDATE holdfast.monitors SET bytes = '\x00'";
    postgres.batch_execute(damage).await.unwrap();
    let steps = drill(&scene, &[], 69).await;
    assert_eq!(having(&steps, "failed"), "custody channel-export standby");
    assert_eq!(having(&steps, "skipped"), "channel-backup handover alert");
    doctor_finds(&scene, &["custody-rehearsal", "export-rehearsal", "postgres-rights"]).await;

    postgres.batch_execute("GRANT ALL ON holdfast.offers TO holdfast").await.unwrap();
    let calls = Bitcoind::documented_calls().replace(",submitpackage", "");
    scene.bitcoind().reconfigure(&[&format!("rpcwhitelist=__cookie__:{calls}"), "blocksonly=1"]).await.unwrap();
    let found = [
        "custody-rehearsal",
        "export-rehearsal",
        "standby-rehearsal",
        "bitcoind-rights",
        "bitcoind-fees",
        "watchtower-down",
    ];
    doctor_finds(&scene, &found).await;
}

/// Restarts each replica that has handed over, as a service manager would.
async fn drill(scene: &Scene, options: &[&str], exit: i32) -> Vec<Value> {
    let mut command = scene.begin(&[&["drill"], options].concat()).unwrap();
    let has_ended = async || {
        for replica in scene.replicas().iter().filter(|replica| !replica.process().is_running()) {
            replica.process().start()?;
        }
        Ok(Probe::when(command.try_wait()?.is_some(), (), || "it runs".into()))
    };
    scene.wait_for("the drill to end", Duration::from_secs(180), has_ended).await.unwrap();
    let output = command.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(exit), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_str::<Value>(&printed).unwrap()["steps"].as_array().unwrap().clone()
}

fn having(steps: &[Value], result: &str) -> String {
    let found = steps.iter().filter(|step| step["result"] == result);
    found.map(|step| step["step"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

/// Waits until these are the only findings about rehearsals, rights and the watchtower.
async fn doctor_finds(scene: &Scene, checks: &[&str]) {
    let is_found = async || {
        let report = super::report(&scene.cli(&["doctor"]))?;
        let all = report["findings"].as_array().into_iter().flatten().filter_map(|found| found["check"].as_str());
        let is_ours =
            |check: &&str| ["rehearsal", "rights", "fees", "watchtower"].iter().any(|word| check.contains(word));
        let is_right = all.filter(is_ours).collect::<BTreeSet<_>>() == checks.iter().copied().collect();
        let mut rehearsals = report["rehearsals"].as_array().into_iter().flatten();
        let has_run = |it: &Value| it["success_time"].is_string() || it["problem"].is_string();
        let have_run = rehearsals.clone().count() == 4 && rehearsals.all(has_run);
        Ok(Probe::when(is_right && have_run, (), || format!("{report:#}")))
    };
    scene.wait_for(&format!("the doctor to find {checks:?}"), 3 * PROMPT, is_found).await.unwrap();
}

async fn alertmanager(scene: &Scene) -> (Process, Port) {
    let (port, file) = (Port::lease().unwrap(), scene.folder().join("alertmanager.yml"));
    let routes = "route: {receiver: tickets, routes: [{receiver: on-call, matchers: [severity=page]}]}";
    fs::write(&file, format!("{routes}\nreceivers: [{{name: tickets}}, {{name: on-call}}]\n")).unwrap();
    let arguments = [
        format!("--config.file={}", file.display()),
        format!("--storage.path={}", scene.folder().join("alertmanager").display()),
        format!("--web.listen-address={}", port.address()),
        "--cluster.listen-address=".into(),
    ];
    let process = Process::new("alertmanager", Launch::new("prometheus-alertmanager", arguments), scene.logs());
    process.start().unwrap();
    let is_ready = async || {
        Ok(Probe::when(web::get(&port.address().to_string(), "/-/ready").await?.status == 200, (), String::new))
    };
    process.ready(PROMPT, is_ready).await.unwrap();
    (process, port)
}
