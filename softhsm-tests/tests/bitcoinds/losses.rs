//! One of two bitcoinds dies or hangs.

use std::time::{Duration, Instant};

use bitcoin::Amount;
use holdfast_local::{Deployment, Probe, Replica, web};
use holdfast_softhsm_tests::{PROMPT, Scene};

use crate::bitcoinds::network::in_mempool;

/// How long the loss may delay a block or a broadcast.
const PROMISED: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread")]
async fn p7_losing_either_bitcoind_delays_no_block_and_no_broadcast_for_long() {
    let scene = Scene::start(Deployment::builder().replicas(1).bitcoinds(2).durable(false)).await.unwrap();
    scene.fund_all(4, Amount::from_sat(1_000_000)).await.unwrap();
    let (leader, _) = scene.leader().await.unwrap();
    let address = scene.ok(&["address"])["address"].as_str().unwrap().to_owned();
    // The promise is the leader's. The watchtower has a bitcoind of its own.
    let block = async || {
        scene.bitcoind().mine(1).await.unwrap();
        scene.leader_synced().await.unwrap();
    };
    let broadcast = async || {
        let sent = scene.ok(&["wallet", "send", &address, "10000sat", "--fee-rate", "2"]);
        in_mempool(&scene, scene.bitcoind(), sent["txid"].as_str().unwrap().parse().unwrap()).await;
    };
    scene.alone().unwrap();
    for (round, (index, freezes)) in [(0, false), (1, true), (0, true), (1, false)].into_iter().enumerate() {
        let (lost, other) = (&scene.bitcoinds()[index], &scene.bitcoinds()[1 - index]);
        if freezes { lost.process().freeze() } else { lost.process().kill() }.unwrap();
        // The first step meets the loss before the replica has noticed it.
        for step in [round / 2, 1 - round / 2] {
            let began = Instant::now();
            if step == 0 {
                block().await
            } else {
                broadcast().await
            };
            let (what, took) = (["block", "broadcast"][step], began.elapsed());
            println!("bitcoind {index}, frozen: {freezes}; a {what} took {took:?}");
            assert!(took < PROMISED, "a {what} took {took:?}");
        }
        shows(&scene, leader, "/metrics", &format!("holdfast_bitcoind_up{{bitcoind=\"{}\"}} 0", lost.url())).await;
        shows(&scene, leader, "/metrics", "holdfast_part_up{part=\"bitcoind\"} 1").await;
        shows(&scene, leader, "/", &format!("down</b><span>{} ", lost.url())).await;
        shows(&scene, leader, "/", &format!("up</b><span>{} ", other.url())).await;
        if freezes { lost.process().thaw() } else { lost.start().await }.unwrap();
        shows(&scene, leader, "/metrics", &format!("holdfast_bitcoind_up{{bitcoind=\"{}\"}} 1", lost.url())).await;
    }

    scene.bitcoinds().iter().for_each(|bitcoind| bitcoind.process().kill().unwrap());
    shows(&scene, leader, "/metrics", "holdfast_part_up{part=\"bitcoind\"} 0").await;
    for _ in 0..20 {
        let metrics = web::get(&leader.health(), "/metrics").await.unwrap().body;
        assert!(metrics.contains("holdfast_part_up{part=\"bitcoind\"} 0"), "{metrics}");
    }
    shows(&scene, leader, "/readyz", &format!("bitcoind: {}: Connection refused", scene.bitcoinds()[0].url())).await;
}

pub async fn shows(scene: &Scene, replica: &Replica, path: &str, text: &str) {
    let shown = async || {
        let page = web::get(&replica.health(), path).await?.body;
        Ok(Probe::when(page.contains(text), (), || page))
    };
    scene.wait_for(&format!("{path} to show `{text}`"), PROMPT, shown).await.unwrap();
}
