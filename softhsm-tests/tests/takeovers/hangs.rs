//! One thread of a program hangs, while the others keep its lock and answer its health checks.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use holdfast_local::{Deployment, Probe, process::Process, web};
use holdfast_softhsm_tests::{PROMPT, Scene, stalls::Stall};
use tokio::{net::UnixDatagram, task::block_in_place, time::timeout};

/// On a loaded machine, the watchdog takes up to a minute.
const NOTICED: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn p7_p10_a_leader_keeps_the_lead_while_it_waits_for_others_and_loses_it_when_it_hangs() {
    /// Longer than a hang takes to be noticed.
    const OUTAGE: Duration = Duration::from_secs(8);
    let scene = Scene::with_channels().await.unwrap();
    let mut stream = scene.stream().await.unwrap();
    let leader = scene.leader().await.unwrap().0.process();
    let survives = || assert!(block_in_place(|| leader.wait_exit(OUTAGE)).is_err(), "{}", leader.log_tail(10));

    stream.settles_after(&scene, Instant::now()).await.unwrap();
    scene.signer().kill().unwrap();
    survives();
    scene.signer().start().await.unwrap();

    stream.settles_after(&scene, Instant::now()).await.unwrap();
    let postgres = scene.postgres().client().await.unwrap();
    postgres.batch_execute("BEGIN; LOCK holdfast.last_batch IN EXCLUSIVE MODE").await.unwrap();
    survives();
    postgres.batch_execute("ROLLBACK").await.unwrap();

    stream.settles_after(&scene, Instant::now()).await.unwrap();
    let began = Instant::now();
    hang(&scene, "holdfast-peers").await.unwrap();
    stream.settles_after(&scene, Instant::now()).await.unwrap();
    println!("payments flowed again after {:.1?}", began.elapsed());
    stream.finish(&scene).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p10_hangs_that_repeat_go_to_the_quarantine() {
    let scene = Scene::start(Deployment::builder().replicas(2).counterparties(&[]).durable(false)).await.unwrap();
    for thread in ["commit", "ldk-events", "ldk-messages"] {
        hang(&scene, thread).await.unwrap();
    }
    let entry = &scene.ok(&["quarantine", "list"])["entries"][0];
    assert_eq!(entry["name"], "all");
    assert!(entry["crash"].as_str().unwrap().starts_with("a hang in "), "{entry}");
    scene.ok(&["quarantine", "release", "all"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn p10_a_signer_that_hangs_tells_systemd_and_livez() {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await.unwrap();
    // The signer of this test ends before the scene.
    scene.skip_last_ledger_check();
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    let livez = async |status| {
        let look = async || {
            let answer = web::get(&scene.signer().health(), "/livez").await?;
            Ok(Probe::when(answer.status == status, answer.body.clone(), || format!("{answer:?}")))
        };
        scene.wait_for("/livez to change", PROMPT, look).await.unwrap()
    };
    scene.signer().kill().unwrap();
    let launch = scene.signer().process().launch().clone();
    let launch = launch.env("NOTIFY_SOCKET", socket.display().to_string()).env("WATCHDOG_USEC", "30000000");
    let signer = Process::new("signer", launch, folder.path());
    signer.start().unwrap();
    timeout(PROMPT, hears(&systemd, "WATCHDOG=1")).await.unwrap();

    let stall = Stall::thread(&signer, "guard-writer").await.unwrap();
    timeout(NOTICED, hears(&systemd, "WATCHDOG=trigger")).await.unwrap();
    assert_eq!(livez(503).await, "a hang in the guard's writer\n");
    drop(stall);
    livez(200).await;
    timeout(PROMPT, hears(&systemd, "WATCHDOG=1")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p10_a_gateway_that_hangs_tells_systemd_and_fails_livez() {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await.unwrap();
    let gateway = scene.start_gateway("gateway", "").await.unwrap();
    gateway.stop().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    let launch = gateway.process().launch().clone();
    let launch = launch.env("NOTIFY_SOCKET", socket.display().to_string()).env("WATCHDOG_USEC", "30000000");
    let process = Process::new("gateway", launch, folder.path());
    process.start().unwrap();
    let health = gateway.health();
    timeout(PROMPT, hears(&systemd, "WATCHDOG=1")).await.unwrap();
    assert_eq!(web::get(&health, "/livez").await.unwrap().status, 200);

    let stall = Stall::workers(&process).await.unwrap();
    timeout(NOTICED, hears(&systemd, "WATCHDOG=trigger")).await.unwrap();
    // The workers also answer the health checks, so a probe fails by its deadline.
    let probe = web::check(&health, "/livez").await;
    assert_ne!(probe.ok().map(|answer| answer.status), Some(200));
    drop(stall);
    timeout(PROMPT, hears(&systemd, "WATCHDOG=1")).await.unwrap();
    assert_eq!(web::get(&health, "/livez").await.unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn p10_a_front_that_hangs_ends_itself() {
    let builder = Deployment::builder().replicas(1).fronts(1).counterparties(&[]);
    let scene = Scene::start(builder.durable(false)).await.unwrap();
    let front = &scene.fronts()[0];
    let stall = Stall::workers(front.process()).await.unwrap();
    block_in_place(|| front.process().wait_exit(NOTICED)).unwrap();
    drop(stall);
    let log = front.process().log_tail(20);
    assert!(log.contains("a hang in "), "{log}");
    front.start().await.unwrap();
}

/// Reads a program's notifications until `message` comes.
async fn hears(systemd: &UnixDatagram, message: &str) {
    let mut buffer = [0; 256];
    loop {
        let length = systemd.recv(&mut buffer).await.unwrap();
        if buffer[..length].trim_ascii() == message.as_bytes() {
            return;
        }
    }
}

/// Stops a thread of the leader, waits for the takeover, and starts the old leader again.
async fn hang(scene: &Scene, thread: &str) -> Result<()> {
    let (leader, _) = scene.leader().await?;
    let _stall = Stall::thread(leader.process(), thread).await?;
    scene.explain(block_in_place(|| leader.process().wait_exit(NOTICED)))?;
    let log = leader.process().log_tail(50);
    ensure!(log.contains("a hang in "), "{log}");
    scene.leader().await?;
    leader.start().await
}
