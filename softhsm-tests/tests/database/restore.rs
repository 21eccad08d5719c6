//! All database machines are lost with their disks, and new ones begin with the archive's end.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt, time::Instant};

use holdfast_local::Probe;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    cluster::{Cluster, Layout, PATIENCE, assert_refused, copy},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make database-test"]
async fn p6_payments_continue_after_a_restore_and_the_operator_sees_which_channels_are_behind() {
    let (mut cluster, scene) = Cluster::with_node(Layout::Node).await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let with_alice = scene.channel_with(alice).await.unwrap().channel_id;
    let with_bob = scene.channel_with(bob).await.unwrap().channel_id;

    // The primary dies while the archive is unavailable, and leaves a hole in it.
    let first = cluster.healthy().await.unwrap();
    fs::set_permissions(cluster.archive(), fs::Permissions::from_mode(0o000)).unwrap();
    pay_in_all_directions(&scene).await;
    cluster.machines[first].run(&["sql", "-c", "SET ROLE NONE; SELECT pg_switch_wal()"]).unwrap();
    pay_in_all_directions(&scene).await;
    cluster.machines[first].power_off();
    fs::set_permissions(cluster.archive(), fs::Permissions::from_mode(0o777)).unwrap();
    let has_backed_up = async || {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let lists =
            |index: &usize| cluster.machines[*index].run(&["archive"]).is_ok_and(|all| all.contains("diff backup"));
        Ok([1, 2]
            .map(|step| (first + step) % 3)
            .into_iter()
            .find(lists)
            .map_or(Probe::Waiting("none".into()), Probe::Ready))
    };
    let next = scene.wait_for("a backup by the new primary", PATIENCE, has_backed_up).await.unwrap();
    let next = &cluster.machines[next];
    pay_in_all_directions(&scene).await;
    let before = scene.balances().await.unwrap();
    scene.stop_replicas().unwrap();
    next.run(&["archive"]).unwrap();
    lose_all(&mut cluster);
    assert_refused(&cluster.machines[0].set_up(&[]).unwrap(), 78, "pass --restore");
    let states = restore(&mut cluster, &scene).await;
    assert_eq!([&states[&with_alice], &states[&with_bob]], ["current", "current"]);
    scene.start_replicas().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    assert_eq!(scene.info().await.unwrap().database_behind, "");
    assert_eq!(scene.balances().await.unwrap(), before);
    pay_in_all_directions(&scene).await;

    // This time the archive has a newer backup, but lacks the last payments to alice.
    let primary = &cluster.machines[cluster.healthy().await.unwrap()];
    primary.run(&["backup"]).unwrap();
    scene.stop_replicas().unwrap();
    assert_eq!(primary.run(&["archive"]).unwrap().matches("full backup:").count(), 2);
    let shorter = cluster.archive().with_extension("shorter");
    copy(&cluster.archive(), &shorter).unwrap();
    scene.start_replicas().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    scene.pay(&alice.invoice(1_000_000, "not in the archive").await.unwrap()).await.unwrap();
    scene.in_flight(0).await.unwrap();
    scene.stop_replicas().unwrap();
    lose_all(&mut cluster);
    fs::remove_dir_all(cluster.archive()).unwrap();
    fs::rename(shorter, cluster.archive()).unwrap();
    let states = restore(&mut cluster, &scene).await;
    assert_eq!(states[&with_alice], "behind");
    // Bob's channel was only resumed, which may repeat a request to the signer.
    assert!(["current", "unsure"].contains(&states[&with_bob].as_str()), "{states:?}");

    // The node comes to the same verdict.
    scene.start_replicas().await.unwrap();
    let is_behind =
        async || Ok(Probe::when(scene.info().await?.database_behind.contains("has lost commits"), (), String::new));
    scene.wait_for("the node to notice the loss", PROMPT, is_behind).await.unwrap();
    assert_eq!(scene.ok(&["database", "accept-loss", "--yes"])["was_behind"], true);
    let closed = async || Ok(Probe::when(!alice.closed().is_empty(), (), String::new));
    scene.wait_for("alice to close her channel", PROMPT, closed).await.unwrap();
    scene.channels_usable(1).await.unwrap();
    scene.receive(bob, 1_000_000).await.unwrap();
    assert_eq!(bob.closed(), [""; 0]);
}

async fn pay_in_all_directions(scene: &Scene) {
    let mut stream = scene.stream().await.unwrap();
    stream.settles_after(scene, Instant::now()).await.unwrap();
    stream.finish(scene).await.unwrap();
}

fn lose_all(cluster: &mut Cluster) {
    cluster.machines.iter_mut().for_each(|machine| machine.lose().unwrap());
}

/// Returns what `holdfast-postgres channels` then says of each channel.
async fn restore(cluster: &mut Cluster, scene: &Scene) -> BTreeMap<String, String> {
    let begin = Instant::now();
    cluster.set_up(&["--restore"]).unwrap();
    cluster.healthy().await.unwrap();
    println!("three machines were restored in {:.1?}", begin.elapsed());
    let machine = &cluster.machines[0];
    let without = machine.run(&["channels"]).unwrap_err();
    assert!(without.to_string().contains("the journal does not reach back"), "{without}");
    let table = machine.run_with(&["channels"], &scene.signer().run(&["journal", "export"]).unwrap()).unwrap();
    println!("{table}");
    let row = |line: &str| {
        let mut cells = line.split('|').map(|cell| cell.trim().to_owned());
        let state = cells.next()?;
        Some((cells.next()?, state))
    };
    table.lines().filter_map(row).collect()
}
