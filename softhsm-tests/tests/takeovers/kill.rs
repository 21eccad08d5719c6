//! `kill -9` of the leader, again and again, while payments flow in all directions.

use std::time::{Duration, Instant};

use holdfast_local::Probe;
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint};

/// The environment variable `HOLDFAST_KILLS` overrides this.
const KILLS: usize = 10;

#[tokio::test(flavor = "multi_thread")]
async fn p2_p5_p7_killing_leaders_under_load_loses_no_payment_and_closes_no_channel() {
    let scene = Scene::with_channels().await.unwrap();
    let node_id = scene.node_id().await.unwrap();
    let kills = std::env::var("HOLDFAST_KILLS").map_or(KILLS, |kills| kills.parse().unwrap());
    let invoices: Vec<String> = {
        let mut invoices = Vec::new();
        for number in 0..kills {
            invoices.push(scene.invoice(1_000_000, &format!("paid after kill {number}")).await.unwrap().invoice);
        }
        invoices
    };
    for (number, invoice) in invoices.iter().enumerate() {
        let mut stream = scene.stream().await.unwrap();
        let moment = Duration::from_millis(200 + getrandom::u64().unwrap() % 1800);
        tokio::time::sleep(moment).await;

        let (leader, _) = scene.leader().await.unwrap();
        let term = scene.info().await.unwrap().term;
        leader.kill().unwrap();
        let gap = stream.settles_after(&scene, Instant::now()).await.unwrap();
        let (_, summary) = stream.finish(&scene).await.unwrap();
        println!("kill {number} after {moment:?}: the next payment settled {gap:?} later; {summary:?}");

        let info = scene.info().await.unwrap();
        assert_eq!(info.node_id, node_id.to_string());
        assert!(info.term > term, "the term must be higher than {term}: {info:?}");
        assert_ne!(info.replica, leader.name());
        scene.settle(scene.alice(), invoice).await.expect("an invoice from before the kill is still valid");

        leader.start().await.unwrap();
        let stands_by = async || Ok(Probe::when(!leader.leads().await?, (), || "it still leads".into()));
        scene.wait_for("the killed replica to stand by", PROMPT, stands_by).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_new_channel_keeps_its_confirmations_when_the_leader_dies() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, before) = (scene.alice(), scene.channels().await.unwrap().len());
    let request =
        v1::OpenChannelRequest { node_id: alice.node_id().to_string(), capacity_sat: 200_000, ..Default::default() };
    let opened = scene.leader().await.unwrap().1.open_channel(request).await.unwrap().into_inner();
    scene.unconfirmed(outpoint(&opened.funding_outpoint).unwrap().txid).await.unwrap();
    scene.mine(2).await.unwrap();
    // A payment makes sure that the leader has stored what it knows of the blocks.
    scene.receive(alice, 1_000_000).await.unwrap();
    scene.take_over().await.unwrap();
    scene.mine(4).await.unwrap();
    scene.channels_usable(before + 1).await.unwrap();
}
