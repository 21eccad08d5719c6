//! A leader frees the memory of its channels' history by handing over.

use std::time::Duration;

use holdfast_encoding::Commitments;
use holdfast_local::Deployment;
use holdfast_softhsm_tests::{PROMPT, Scene};

/// Each takes 47 bytes, so they fill a little more than 80 MB.
const HTLCS: usize = 1_710_000;
const PATIENCE: Duration = Duration::from_secs(300);

/// Payments would need hours to fill the monitor, so the test adds one huge commitment to it.
#[tokio::test(flavor = "multi_thread")]
async fn a_lone_leader_restarts_once_when_80_mb_of_history_have_moved() {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder).await.unwrap();
    scene.fund_all(2, bitcoin::Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_from(scene.alice(), 2_000_000).await.unwrap();
    scene.receive(scene.alice(), 1_000_000).await.unwrap();
    // The leader writes each monitor in full once in so many blocks.
    scene.mine(50).await.unwrap();
    scene.stop_replicas().unwrap();

    let database = scene.postgres().client().await.unwrap();
    let stored =
        async || database.query_one("SELECT bytes FROM holdfast.monitors", &[]).await.unwrap().get::<_, Vec<u8>>(0);
    let trimmed = Commitments::parse(&stored().await).unwrap().trim().unwrap().monitor;
    let entry = [&[7; 32][..], &(HTLCS as u64).to_be_bytes(), &vec![0; 47 * HTLCS]].concat();
    let large = Commitments::parse(&trimmed).unwrap().with_entry(&entry).unwrap();
    database.execute("UPDATE holdfast.monitors SET bytes = $1", &[&large]).await.unwrap();

    scene.start_replicas().await.unwrap();
    scene.channels_usable(1).await.unwrap();
    // With more than 100 updates, the next request for a full write folds the monitor.
    for _ in 0..25 {
        scene.receive(scene.alice(), 1_000_000).await.unwrap();
    }
    scene.mine(5).await.unwrap();
    let replica = scene.replicas()[0].process();
    replica.logged("to free the memory of the channels' history", PATIENCE).await.unwrap();
    assert_eq!(replica.wait_exit(PROMPT).unwrap().code(), Some(69));
    assert!(stored().await.len() < 20_000);

    scene.start_replicas().await.unwrap();
    scene.channels_usable(1).await.unwrap();
    scene.receive(scene.alice(), 1_000_000).await.unwrap();
}
