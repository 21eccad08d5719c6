//! The leader says on which block it has finished acting. Every test that mines relies on that.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use holdfast_local::Probe;
use holdfast_softhsm_tests::{PROMPT, Scene};

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_block_is_handled_only_after_its_commit() {
    let scene = Scene::start(Scene::builder().replicas(1).counterparties(&[])).await.unwrap();
    scene.mine(1).await.unwrap();
    let before = scene.info().await.unwrap().block_height;

    // Each block changes a record in this table.
    let postgres = scene.postgres().client().await.unwrap();
    postgres.batch_execute("BEGIN; LOCK TABLE holdfast.kv IN SHARE MODE").await.unwrap();
    for height in before + 1..=before + 3 {
        scene.bitcoind().mine(1).await.unwrap();
        let has_it = async || {
            let info = scene.info().await?;
            ensure!(info.handled_block_height <= Some(before), "nothing is committed: {info:?}");
            Ok(Probe::when(info.block_height == height, (), || format!("{info:?}")))
        };
        scene.wait_for("LDK to have the block", PROMPT, has_it).await.unwrap();
    }
    postgres.batch_execute("ROLLBACK").await.unwrap();

    scene.synced().await.unwrap();
    assert_eq!(scene.info().await.unwrap().handled_block_height, Some(before + 3));
    assert_eq!(scene.signer().metric("watchtower_height").await.unwrap(), Some(f64::from(before + 3)));
}

#[tokio::test(flavor = "multi_thread")]
async fn mining_waits_for_each_watchtower() -> Result<()> {
    let scene = Scene::start(Scene::builder().replicas(1).signers(2).counterparties(&[])).await?;
    scene.mine(1).await?;
    // The leader needs only one signer, so it handles blocks while the other's watchtower cannot.
    let late = &scene.signers()[1];
    late.process().freeze()?;
    scene.bitcoind().mine(1).await?;
    let height = scene.bitcoind().height().await?;

    let is_thawed = AtomicBool::new(false);
    let wait = async {
        scene.synced().await?;
        ensure!(is_thawed.load(Ordering::SeqCst), "the wait has ended while a watchtower was frozen");
        anyhow::Ok(())
    };
    let thaw = async {
        // A wait for the leader alone would end during the further blocks.
        for _ in 0..3 {
            scene.leader_synced().await?;
            scene.bitcoind().mine(1).await?;
        }
        is_thawed.store(true, Ordering::SeqCst);
        late.process().thaw()
    };
    tokio::try_join!(wait, thaw)?;
    assert!(late.metric("watchtower_height").await? >= Some(f64::from(height)));
    Ok(())
}
