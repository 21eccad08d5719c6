//! Peers come through HAProxy, with the configuration from `deploy/fronts`.

use holdfast_local::{Probe, crowd::Crowd, haproxy::Haproxy};
use holdfast_softhsm_tests::{PROMPT, Scene};
use holdfast_wire::{bolt8::Keypair, gossip::Gossip};
use tokio::time::timeout;

use crate::fronts::two_fronts;

#[tokio::test(flavor = "multi_thread")]
async fn peers_behind_one_address_get_gossip_and_outlive_the_leader() {
    let scene = Scene::start(two_fronts()).await.unwrap();
    let balancer = Haproxy::before_fronts(&scene).await.unwrap();
    let (crowd, key, alice) = (Crowd::at(&scene, &balancer.address()).await.unwrap(), Keypair::random(), scene.alice());
    let mut peer = crowd.join(41, &key).await.unwrap();
    alice.connect(scene.node_id().await.unwrap(), &balancer.address()).await.unwrap();
    let address_of = async |node_id| scene.connected_peer(node_id).await.unwrap().address;
    let before = [address_of(key.public).await, address_of(alice.node_id()).await];
    assert!(before[0].starts_with(&format!("{}:", Crowd::host(41))), "{before:?}");

    scene.take_over().await.unwrap();
    assert_eq!([address_of(key.public).await, address_of(alice.node_id()).await], before, "the ports must be the same");

    // Gossip reaches them on their old connections.
    peer.ask_for_gossip().await.unwrap();
    let (_source, mut missing) = scene.announce_channels(20).await.unwrap();
    while !missing.is_empty() {
        let got = Gossip::decode(&timeout(PROMPT, peer.receive()).await.unwrap().unwrap());
        missing.retain(|gossip| Some(gossip) != got.as_ref());
    }

    // We can open a channel over such a connection, without an address.
    scene.fund_all(1, bitcoin::Amount::from_sat(5_000_000)).await.unwrap();
    scene.ok(&["channel", "open", &alice.node_id().to_string(), "1000000sat"]);

    // The balancer hangs up on the peers of a frozen front, and sends them to the other one.
    let frozen = scene.front_of(key.public).await.unwrap();
    frozen.process().freeze().unwrap();
    timeout(PROMPT, peer.closed()).await.unwrap();
    let _peer = crowd.join(41, &key).await.unwrap();
    let noticed = async || {
        let fronts = scene.ok(&["front", "list"]).to_string();
        Ok(Probe::when(!fronts.contains(frozen.name()), (), || fronts))
    };
    scene.wait_for("the leader to give up on the frozen front", PROMPT, noticed).await.unwrap();
}
