//! The signer, Postgres or bitcoind stops for a while. When it is back, payments continue, and no channel was closed.

use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_softhsm_tests::Scene;

#[tokio::test(flavor = "multi_thread")]
async fn p7_signer_outage_is_a_pause() {
    outage(async |scene, round| {
        scene.signer().kill()?;
        tokio::time::sleep(Duration::from_millis(500 * round)).await;
        scene.signer().start().await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_postgres_outage_is_a_pause() {
    outage(async |scene, round| {
        scene.postgres().kill()?;
        tokio::time::sleep(Duration::from_millis(500 * round)).await;
        scene.postgres().start().await?;
        // A leader exits if it cannot find out whether it still leads. systemd would start it again.
        for replica in scene.replicas() {
            if replica.process().wait_exit(Duration::from_secs(3)).is_ok() {
                replica.process().start()?;
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_bitcoind_outage_is_a_pause() {
    outage(async |scene, round| {
        scene.bitcoind().stop()?;
        tokio::time::sleep(Duration::from_millis(500 * round)).await;
        scene.bitcoind().start().await?;
        scene.mine(1).await
    })
    .await;
}

/// Three outages while payments flow, each longer than the last. After each, payments must settle again by themselves.
async fn outage(cause: impl AsyncFn(&Scene, u64) -> Result<()>) {
    let scene = Scene::with_channels().await.unwrap();
    for round in 1..=3 {
        let mut stream = scene.stream().await.unwrap();
        tokio::time::sleep(Duration::from_millis(700)).await;
        // The outage still hits the payments that are in flight.
        let throttled = stream.load.throttle().await;
        scene.explain(cause(&scene, round).await).unwrap();
        drop(throttled);
        let pause = stream.settles_after(&scene, Instant::now()).await.unwrap();
        let (_, summary) = stream.finish(&scene).await.unwrap();
        println!("outage {round}: the next payment settled {pause:?} after its end; {summary:?}");
    }
}
