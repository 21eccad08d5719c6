//! Running signers move a channel's history out of their memory by themselves.

use anyhow::Result;
use bitcoin::Amount;
use holdfast_local::{Deployment, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene};

/// A few more than a batch of the archive needs.
const PAYMENTS: usize = 36;

#[tokio::test(flavor = "multi_thread")]
async fn p9_two_signers_share_one_archive() -> Result<()> {
    let builder = Deployment::builder().replicas(1).signers(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder).await?;
    let watchtower = &scene.signers()[1];
    scene.fund_all(1, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_from(scene.alice(), 2_000_000).await?;
    for _ in 0..PAYMENTS {
        scene.receive(scene.alice(), 10_000_000).await?;
    }
    let guard = scene.guard().client().await?;
    let is_archived = async || {
        let batches: i64 = guard.query_one("SELECT count(*) FROM guard.archive", &[]).await?.get(0);
        Ok(Probe::when(batches > 0, (), || "the archive is empty".into()))
    };
    scene.wait_for("a batch in the archive", PROMPT, is_archived).await?;
    let is_copied = async || {
        let folder = watchtower.data().join("archive-copy");
        let has_files = folder.exists() && std::fs::read_dir(folder)?.next().is_some();
        Ok(Probe::when(has_files, (), || "the folder is missing or empty".into()))
    };
    scene.wait_for("the watchtower's copy of it", PROMPT, is_copied).await?;
    scene.signer().stop()?;
    scene.receive(scene.alice(), 10_000_000).await?;
    assert!(scene.signer().run(&["check"])?.contains("every record is authentic"));
    Ok(())
}
