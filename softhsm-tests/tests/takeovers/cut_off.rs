//! The leader still reaches Postgres, so it keeps its lock, but it is cut off from another part.

use std::time::Instant;

use holdfast_local::{Deployment, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene};

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_leader_without_signers_or_fronts_leaves_the_lead_to_a_standby_that_has_them() {
    let builder = Deployment::builder().signers(2).fronts(1).counterparties(&["alice", "bob"]).isolated();
    let scene = Scene::start(builder.durable(false)).await.unwrap().open_channels().await.unwrap();
    // Payments make LDK's threads wait for the signers.
    let mut stream = scene.stream().await.unwrap();
    let signers = scene.signers().iter().map(|signer| signer.host().ip()).collect();
    for (parts, says) in [(signers, "reaches a signer"), (vec![scene.fronts()[0].host().ip()], "the fronts reach")] {
        let (leader, standby) = (scene.leader().await.unwrap().0, scene.standby().await.unwrap());
        stream.settles_after(&scene, Instant::now()).await.unwrap();
        leader.host().mute_towards(&parts).unwrap();
        let leads = async || Ok(Probe::when(standby.leads().await?, (), || "it stands by".into()));
        scene.wait_for("the standby to lead", 2 * PROMPT, leads).await.unwrap();
        leader.process().wait_exit(PROMPT).unwrap();
        assert!(leader.process().log_tail(500).contains(says), "{}", leader.process().log_tail(20));
        leader.host().mend_network().unwrap();
        leader.start().await.unwrap();
    }
    stream.settles_after(&scene, Instant::now()).await.unwrap();
    stream.finish(&scene).await.unwrap();
}
