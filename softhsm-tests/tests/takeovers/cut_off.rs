//! A leader or a gateway keeps running, but it is cut off from another part.

use std::time::Instant;

use holdfast_local::{Deployment, Probe, web};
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

#[tokio::test(flavor = "multi_thread")]
async fn p7_p10_a_gateway_leaves_its_load_balancer_early_only_if_it_reaches_no_replica() {
    let scene = Scene::start(Deployment::builder().replicas(2).counterparties(&[]).durable(false)).await.unwrap();
    let gateway = scene.start_gateway("gateway", "").await.unwrap();
    let answers = async |status, body: &str| {
        let look = async || {
            let answer = web::get(&gateway.health(), "/readyz").await?;
            Ok(Probe::when(answer.status == status && answer.body == body, (), || answer.body.clone()))
        };
        scene.wait_for("/readyz to change", 2 * PROMPT, look).await.unwrap();
    };
    let (leader, standby) = (scene.leader().await.unwrap().0, scene.standby().await.unwrap());

    // Without a signer, the standby cannot take over.
    scene.signer().kill().unwrap();
    leader.kill().unwrap();
    answers(200, "ok, but no leader answers\n").await;
    standby.kill().unwrap();
    answers(503, "no replica answers\n").await;

    scene.signer().start().await.unwrap();
    leader.start().await.unwrap();
    answers(200, "ok\n").await;
}
