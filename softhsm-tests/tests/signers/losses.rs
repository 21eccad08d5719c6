//! Signers are killed, frozen and lost with their machines, while payments flow in all directions. None of them fails.

use std::time::{Duration, Instant};

use holdfast_local::Outcome;
use holdfast_softhsm_tests::Scene;

/// Each signer is killed and frozen this many times.
const ROUNDS: usize = 2;
/// Some payments are in flight with a frozen signer, and others begin without it.
const FROZEN: Duration = Duration::from_millis(700);

#[tokio::test(flavor = "multi_thread")]
async fn p5_p7_losing_either_signer_fails_no_payment() {
    let scene = Scene::with_two_signers().await.unwrap();
    let (node_id, term) = (scene.node_id().await.unwrap(), scene.info().await.unwrap().term);
    let mut stream = scene.stream().await.unwrap();

    // Each loss hits the signer that the leader uses, so the two take turns.
    for round in 0..4 * ROUNDS {
        let signer = scene.busy_signer().await.unwrap();
        let lost = Instant::now();
        if round % 4 < 2 {
            signer.kill().unwrap();
            let gap = stream.settles_after(&scene, lost).await.unwrap();
            println!("{} was killed: the next payment settled {gap:?} later", signer.name());
            let _throttled = stream.load.throttle().await;
            signer.start().await.unwrap();
        } else {
            signer.process().freeze().unwrap();
            let gap = stream.settles_after(&scene, lost).await.unwrap();
            println!("{} was frozen: the next payment settled {gap:?} later", signer.name());
            tokio::time::sleep(FROZEN).await;
            // It continues with requests that the other signer has answered since, and refuses those that are out of date.
            signer.process().thaw().unwrap();
            stream.settles_after(&scene, Instant::now()).await.unwrap();
        }
    }

    for (lost, other) in [(0, 1), (1, 0)] {
        let throttled = stream.load.throttle().await;
        scene.replace_signer(lost).await.unwrap();
        drop(throttled);
        stream.settles_after(&scene, Instant::now()).await.unwrap();
        // Now everything depends on the replacement.
        let other = &scene.signers()[other];
        other.kill().unwrap();
        stream.settles_after(&scene, Instant::now()).await.unwrap();
        other.start().await.unwrap();
    }

    let (sent, summary) = stream.finish(&scene).await.unwrap();
    println!("{summary:?}");
    let failed: Vec<_> = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Failed { .. })).collect();
    assert!(failed.is_empty(), "{summary:?}: {failed:?}");
    let info = scene.info().await.unwrap();
    assert_eq!((info.node_id, info.term), (node_id.to_string(), term), "the leader must not notice");
    scene.check_journal(&[]).unwrap();
}
