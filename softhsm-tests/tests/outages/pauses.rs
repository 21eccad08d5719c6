//! The signer, Postgres or bitcoind stops for a while. When it is back, payments continue, and no channel was closed.

use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_local::Probe;
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};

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
        let commits = async || {
            // A leader exits if it cannot find out whether it still leads. systemd would start it again.
            for replica in scene.replicas().iter().filter(|replica| !replica.process().is_running()) {
                replica.process().start()?;
            }
            let Probe::Ready((_, mut client)) = scene.operator().find_leader().await? else {
                return Ok(Probe::Waiting("nobody leads".into()));
            };
            client.create_invoice(v1::CreateInvoiceRequest::default()).await?;
            Ok(Probe::Ready(()))
        };
        scene.wait_for("a leader to commit again", 2 * PROMPT, commits).await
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
        stream.settles_after(&scene, Instant::now()).await.unwrap();
        // The outage still hits the payments that are in flight.
        let throttled = stream.load.throttle().await;
        scene.explain(cause(&scene, round).await).unwrap();
        drop(throttled);
        let pause = stream.settles_after(&scene, Instant::now()).await.unwrap();
        let (_, summary) = stream.finish(&scene).await.unwrap();
        println!("outage {round}: the next payment settled {pause:?} after its end; {summary:?}");
    }
}
