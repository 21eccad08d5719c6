//! The primary moves while payments flow in all directions. The books stay exact, and no channel closes.

use std::{
    fs,
    ops::Range,
    process::Command,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use holdfast_local::{Outcome, Probe, process::Process, wait::unanswered, web};
use holdfast_softhsm_tests::{
    Scene, Stream,
    cluster::{Cluster, Layout, PATIENCE, script, succeed},
};
use rustix::process::Signal;

#[tokio::test(flavor = "multi_thread")]
async fn p7_payments_continue_when_the_primary_is_killed() {
    let (cluster, scene) = Cluster::with_node(Layout::Node).await.unwrap();
    let mut stream = flowing(&cluster, &scene).await;

    let throttled = stream.load.throttle().await;
    cluster.prepare().unwrap();
    for machine in &cluster.machines {
        let file = machine.root.join("etc/holdfast-postgres/etcd.yml");
        let edited = fs::read_to_string(&file).unwrap() + "snapshot-count: 5000\n";
        fs::write(&file, &edited).unwrap();
        let said = succeed(machine.set_up(&[]).unwrap()).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), edited, "{said}");
        assert!(!said.contains("wrote"), "a second run must change nothing: {said}");
    }

    // After the failover, the replicas log in with a new password, which was set from a standby's machine.
    let (password, first) = (cluster.prepared().join("clients/postgres.password"), cluster.healthy().await.unwrap());
    fs::remove_file(&password).unwrap();
    cluster.prepare().unwrap();
    succeed(cluster.machines[(first + 1) % 3].set_up(&[]).unwrap()).unwrap();
    drop(throttled);
    resumes(&cluster, &scene, &mut stream).await;
    for replica in scene.replicas() {
        fs::copy(&password, replica.configuration().with_file_name("postgres.password")).unwrap();
    }

    let primary = &cluster.machines[first];
    primary.kill_postgres().unwrap();
    resumes(&cluster, &scene, &mut stream).await;
    cluster.explain(stream.finish(&scene).await).unwrap();
    // Patroni shows a new primary as `Promoted` until its next round.
    let shows_leader = async || {
        let status = primary.run(&["status"])?;
        Ok(Probe::when(status.contains("Leader"), (), || status))
    };
    scene.wait_for("the status to show a leader", PATIENCE, shows_leader).await.unwrap();
    let timeline = "SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)";
    assert_ne!(primary.run(&["sql", "-Atc", timeline]).unwrap().trim(), "00000001", "no server was promoted");

    for file in ["clients/postgres.password", "authority/archive.passphrase"] {
        let secret = fs::read_to_string(cluster.prepared().join(file)).unwrap();
        assert!(cluster.machines.iter().all(|machine| !machine.visible().contains(&secret)), "{file} is visible");
    }
}

/// Takes the steps of deploy/postgres/README.md, from the Patroni that 0.9 has installed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p7_an_upgrade_of_patroni_keeps_the_primary_running() {
    let cluster = Cluster::new(Layout::Node, false).unwrap();
    cluster.pip_install(&["patroni==4.1.6"]).unwrap();
    let (cluster, scene) = cluster.and_node().await.unwrap();
    let first = cluster.healthy().await.unwrap();
    let primary = &cluster.machines[first];
    let still_old = || primary.run(&["patroni", "version", "holdfast-node"]).map(|said| said.matches("4.1.6").count());
    let started = || primary.run(&["sql", "-Atc", "SELECT pg_postmaster_start_time()"]).unwrap();
    let before = started();
    let mut stream = flowing(&cluster, &scene).await;

    primary.run(&["patroni", "pause", "--wait"]).unwrap();
    cluster.pip_install(&["--requirement", script("patroni.txt").get_program().to_str().unwrap()]).unwrap();
    assert_eq!(still_old().unwrap(), 3);
    for step in [2, 1, 0] {
        let machine = &cluster.machines[(first + step) % 3];
        succeed(machine.set_up(&[]).unwrap()).unwrap();
        machine.restart_patroni().unwrap();
        resumes(&cluster, &scene, &mut stream).await;
    }
    let all_are_new = async || {
        let said = primary.run(&["patroni", "version", "holdfast-node"]).map_err(unanswered)?;
        Ok(Probe::when(said.matches("PostgreSQL").count() == 3 && !said.contains("4.1.6"), (), || said))
    };
    cluster.explain(scene.wait_for("all machines to report the new version", PATIENCE, all_are_new).await).unwrap();
    primary.run(&["patroni", "resume", "--wait"]).unwrap();
    assert_eq!((cluster.healthy().await.unwrap(), started()), (first, before));

    primary.kill_postgres().unwrap();
    resumes(&cluster, &scene, &mut stream).await;
    cluster.explain(stream.finish(&scene).await).unwrap();
}

/// Prints the pauses that docs/explanation/leadership.md reports. `HOLDFAST_ROUNDS` repeats the faults.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p7_switchovers_kills_and_freezes_only_pause_payments() {
    let (cluster, scene) = Cluster::with_node(Layout::Node).await.unwrap();
    let rounds = std::env::var("HOLDFAST_ROUNDS").map_or(3, |rounds| rounds.parse().unwrap());
    for fault in ["switchover", "killed primary", "frozen primary"].repeat(rounds) {
        let before = cluster.healthy().await.unwrap();
        let primary = &cluster.machines[before];
        let writers = [1, 2].map(|step| cluster.machines[(before + step) % 3].write_when_promoted().unwrap());
        let mut stream = flowing(&cluster, &scene).await;
        match fault {
            "switchover" => drop(primary.run(&["switchover"]).unwrap()),
            "killed primary" => primary.kill_postgres().unwrap(),
            _ => primary.signal(Signal::STOP),
        }
        resumes(&cluster, &scene, &mut stream).await;
        primary.signal(Signal::CONT);
        let pause = longest_pause(&cluster, &scene, stream).await;
        let ours = pause.end.saturating_duration_since(first_write(&scene, &writers).await);
        println!(
            "{fault}: payments paused for {:.1?}, {ours:.1?} of it after the first write",
            pause.end - pause.start
        );
        assert_ne!(cluster.healthy().await.unwrap(), before, "after a {fault}");
        // A leader exits if the standby replica was first on the new primary. systemd would start it again.
        for replica in scene.replicas().iter().filter(|replica| !replica.process().is_running()) {
            println!("{fault}: the other replica has taken over");
            replica.start().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p7_a_former_primary_is_rewound_and_a_lost_machine_is_replaced() {
    let (mut cluster, scene) = Cluster::with_node(Layout::Node).await.unwrap();
    let first = cluster.healthy().await.unwrap();
    let mut stream = flowing(&cluster, &scene).await;
    cluster.machines[first].power_off();
    resumes(&cluster, &scene, &mut stream).await;
    let pause = longest_pause(&cluster, &scene, stream).await;
    println!("lost machine: payments paused for {:.1?}", pause.end - pause.start);
    cluster.machines[first].start().unwrap();
    let second = cluster.healthy().await.unwrap();
    assert!(cluster.machines[first].log().unwrap().contains("pg_rewind exit code=0"));
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE active";
    assert_eq!(cluster.machines[first].run(&["sql", "-Atc", slots]).unwrap().trim(), "2");

    let mut stream = flowing(&cluster, &scene).await;
    let lost = &mut cluster.machines[first];
    lost.lose().unwrap();
    assert!(succeed(lost.set_up(&[]).unwrap()).unwrap().contains("replaces its lost predecessor"));
    assert!(!succeed(lost.set_up(&[]).unwrap()).unwrap().contains("wrote"));
    lost.start().unwrap();
    let has_joined = async || Ok(Probe::when(lost.log()?.contains("replica has been created"), (), String::new));
    scene.wait_for("the new machine to copy the data", PATIENCE, has_joined).await.unwrap();
    assert_eq!(cluster.healthy().await.unwrap(), second);

    // The next failover needs the new machine's vote and its copy.
    cluster.machines[second].power_off();
    resumes(&cluster, &scene, &mut stream).await;
    cluster.explain(stream.finish(&scene).await).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p2_without_a_standby_no_payment_settles() {
    let (cluster, scene) = Cluster::with_node(Layout::Node).await.unwrap();
    let primary = cluster.healthy().await.unwrap();
    let mut stream = flowing(&cluster, &scene).await;
    let standbys = [1, 2].map(|step| &cluster.machines[(primary + step) % 3]);
    // In maintenance mode, Patroni does not start them again. It still manages the primary's list of standbys.
    cluster.machines[primary].run(&["patroni", "pause", "--wait"]).unwrap();
    standbys.iter().for_each(|standby| standby.kill_postgres().unwrap());
    let begin = Instant::now();
    let names = async || {
        let names =
            cluster.machines[primary].run(&["sql", "-Atc", "SHOW synchronous_standby_names"]).map_err(unanswered)?;
        assert_ne!(names.trim(), "", "Patroni has given up synchronous commits");
        Ok(Probe::when(begin.elapsed() > Duration::from_secs(8), (), || names))
    };
    scene.wait_for("some of Patroni's rounds", PATIENCE, names).await.unwrap();
    is_unready(&scene, "no standby is connected").await;
    let outage = begin..Instant::now();
    cluster.machines[primary].run(&["patroni", "resume"]).unwrap();
    resumes(&cluster, &scene, &mut stream).await;
    let (sent, _) = cluster.explain(stream.finish(&scene).await).unwrap();
    let mut settled = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Succeeded { .. }));
    assert!(!settled.any(|sent| outage.contains(&sent.began) && outage.contains(&sent.ended)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p7_no_replica_is_ready_without_a_primary_and_a_hanging_archive_stops_no_failover() {
    let (cluster, scene) = Cluster::with_node(Layout::Node).await.unwrap();
    let primary = &cluster.machines[cluster.healthy().await.unwrap()];
    let mut stream = flowing(&cluster, &scene).await;
    // Opening a pipe that nobody writes to hangs, as a file on a dead mount does.
    let index = cluster.archive().join("archive/holdfast-node/archive.info");
    fs::remove_file(&index).unwrap();
    succeed(Command::new("mkfifo").arg(&index).output().unwrap()).unwrap();
    primary.run(&["patroni", "pause", "--wait"]).unwrap();
    primary.kill_postgres().unwrap();
    is_unready(&scene, "the server is a standby").await;
    primary.signal(Signal::KILL);
    let other = cluster.machines.iter().find(|machine| machine.name != primary.name).unwrap();
    other.run(&["patroni", "resume"]).unwrap();
    let promoted = async || other.run(&["sql", "-c", "SELECT"]).map(Probe::Ready).map_err(unanswered);
    cluster.explain(scene.wait_for("a new primary", PATIENCE, promoted).await).unwrap();
    resumes(&cluster, &scene, &mut stream).await;
    cluster.explain(stream.finish(&scene).await).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p7_with_a_voter_the_node_continues_on_one_copy_and_warns() {
    let (mut cluster, scene) = Cluster::with_node(Layout::NodeWithVoter).await.unwrap();
    let primary = cluster.healthy().await.unwrap();
    let mut stream = flowing(&cluster, &scene).await;
    at_risk(&scene, 0.0).await;
    cluster.machines[primary].power_off();
    resumes(&cluster, &scene, &mut stream).await;
    at_risk(&scene, 1.0).await;
    cluster.machines[primary].start().unwrap();
    assert_eq!(cluster.healthy().await.unwrap(), 1 - primary);
    at_risk(&scene, 0.0).await;
    cluster.explain(stream.finish(&scene).await).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p7_the_signers_follow_the_guards_primary() {
    let (cluster, scene) = Cluster::with_node(Layout::Guard).await.unwrap();
    let primary = &cluster.machines[cluster.healthy().await.unwrap()];
    let mut stream = flowing(&cluster, &scene).await;
    primary.kill_postgres().unwrap();
    resumes(&cluster, &scene, &mut stream).await;
    cluster.explain(stream.finish(&scene).await).unwrap();
    scene.check_journal(&[]).unwrap();
    let erase = primary.run(&["sql", "-c", "SET ROLE holdfast_signer; DELETE FROM guard.journal"]).unwrap_err();
    assert!(erase.to_string().contains("permission denied for table journal"), "{erase}");
}

async fn flowing(cluster: &Cluster, scene: &Scene) -> Stream {
    let mut stream = scene.stream().await.unwrap();
    resumes(cluster, scene, &mut stream).await;
    stream
}

/// Waits for a payment that begins from now on.
async fn resumes(cluster: &Cluster, scene: &Scene, stream: &mut Stream) {
    cluster.explain(stream.settles_after(scene, Instant::now()).await).unwrap();
}

/// Checks the books, and returns the longest time in which no payment settled.
async fn longest_pause(cluster: &Cluster, scene: &Scene, stream: Stream) -> Range<Instant> {
    let (sent, _) = cluster.explain(stream.finish(scene).await).unwrap();
    let settled = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Succeeded { .. }));
    let mut ends: Vec<_> = settled.map(|sent| sent.ended).collect();
    ends.sort();
    ends.windows(2).map(|pair| pair[0]..pair[1]).max_by_key(|pause| pause.end - pause.start).unwrap()
}

/// When the promoted one of the standbys confirmed its first commit.
async fn first_write(scene: &Scene, writers: &[Process]) -> Instant {
    let written = async || {
        let time = writers.iter().filter(|one| !one.is_running()).find_map(|one| one.log_tail(1).parse().ok());
        Ok(time.map_or_else(|| Probe::Waiting(writers.iter().map(|one| one.log_tail(3)).collect()), Probe::Ready))
    };
    let time = UNIX_EPOCH + Duration::from_secs_f64(scene.wait_for("a first write", PATIENCE, written).await.unwrap());
    Instant::now() - SystemTime::now().duration_since(time).unwrap()
}

async fn is_unready(scene: &Scene, why: &str) {
    for replica in scene.replicas() {
        let look = async || {
            let answer = web::get(&replica.health(), "/readyz").await?;
            Ok(Probe::when(answer.status == 503 && answer.body.contains(why), (), || answer.body.clone()))
        };
        scene.wait_for(&format!("/readyz to say {why:?}"), PATIENCE, look).await.unwrap();
    }
}

async fn at_risk(scene: &Scene, expected: f64) {
    let look = async || {
        let page = web::get(&scene.leader().await?.0.health(), "/metrics").await?.body;
        let value = web::metric(&page, "holdfast_database_at_risk");
        Ok(Probe::when(value == Some(expected), (), || format!("{value:?}")))
    };
    scene.wait_for("the metric of a missing standby", PATIENCE, look).await.unwrap();
}
