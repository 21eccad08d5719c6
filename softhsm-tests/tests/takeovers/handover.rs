//! A leader hands over while payments flow, and none of them fails.

use std::time::Instant;

use holdfast_local::{Client, Outcome};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};

#[tokio::test(flavor = "multi_thread")]
async fn p3_handover_passes_the_lead_and_fails_no_payment() {
    let scene = Scene::with_channels().await.unwrap();
    let (first, _) = scene.leader().await.unwrap();
    let mut stream = scene.stream().await.unwrap();
    stream.settles_after(&scene, Instant::now()).await.unwrap();

    let ask = async |mut client: Client| client.handover(v1::HandoverRequest::default()).await;
    scene.operator().ask("a handover", PROMPT, ask).await.unwrap();
    let (second, _) = scene.leader().await.unwrap();
    assert_ne!(second.name(), first.name());
    stream.settles_after(&scene, Instant::now()).await.unwrap();
    let (sent, summary) = stream.finish(&scene).await.unwrap();
    let failed: Vec<_> = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Failed { .. })).collect();
    assert!(failed.is_empty(), "{summary:?}: {failed:?}");
}
