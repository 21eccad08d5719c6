//! Fronts dial through Tor. `peers::tor` runs the same code with a real Tor network.

use holdfast_local::Probe;
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration};
use holdfast_wire::bolt8::Keypair;

use crate::fronts::two_fronts;

#[tokio::test(flavor = "multi_thread")]
async fn a_front_without_tor_does_not_serve_a_node_that_hides_behind_tor() {
    let scene = Scene::start(two_fronts().counterparties(&[])).await.unwrap();
    let [hidden, exposed] = scene.fronts() else { panic!("not two fronts") };
    for file in scene.replicas().iter().map(|replica| replica.configuration()).chain([hidden.configuration()]) {
        add_to_configuration(file, "[tor]\nsocks = \"127.0.0.1:1\"\nmode = \"all\"\n").unwrap();
    }
    hidden.kill().unwrap();
    scene.restart_replicas().await.unwrap();
    hidden.start().await.unwrap();
    let log = || exposed.process().log_tail(20);
    let refuses = async || Ok(Probe::when(log().contains("copy [tor]"), (), log));
    scene.wait_for("the other front to refuse", PROMPT, refuses).await.unwrap();
    exposed.kill().unwrap();
    let error = scene.connect_to(Keypair::random().public, "127.0.0.1:2".into()).await.unwrap_err();
    assert!(error.to_string().contains("the proxy 127.0.0.1:1 is unavailable"), "{error}");
}
