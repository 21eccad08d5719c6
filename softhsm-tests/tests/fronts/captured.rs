//! An attacker controls a front. `node/hub/tests` covers the messages that they can send to the hub.

use std::time::Instant;

use holdfast_local::{Client, Probe};
use holdfast_proto::{
    identity::Role,
    node::v1,
    signer::v1::{EcdhRequest, signer_client::SignerClient},
    tls::{Credentials, connect_lazy},
};
use holdfast_softhsm_tests::{PROMPT, Scene};
use tonic::Code;

use crate::fronts::two_fronts;

#[tokio::test(flavor = "multi_thread")]
async fn p1_a_front_gets_nothing_from_signer_or_api_and_stays_cut_off_after_a_takeover() {
    let scene = Scene::start(two_fronts()).await.unwrap().open_channels().await.unwrap();
    let alice = scene.alice().node_id();
    let front = scene.front_of(alice).await.unwrap();
    let stolen = Credentials::load(&front.identity().certificate, &front.identity().key, &front.identity().ca).unwrap();
    let mut signer = SignerClient::new(connect_lazy(&scene.signer().endpoint(), &stolen, Role::Signer));
    let ecdh = EcdhRequest {
        term: scene.info().await.unwrap().term as u64,
        point: alice.serialize().into(),
        ..Default::default()
    };
    assert_eq!(signer.ecdh(ecdh).await.unwrap_err().code(), Code::PermissionDenied);
    let mut api = Client::new(connect_lazy(&scene.leader().await.unwrap().0.api(), &stolen, Role::Replica));
    let admit = v1::AdmitFrontRequest { name: front.name().into() };
    assert_eq!(api.admit_front(admit).await.unwrap_err().code(), Code::PermissionDenied);

    let state = || {
        let listed = scene.ok(&["front", "list"]);
        let found = listed["fronts"].as_array().unwrap().iter().find(|listed| listed["name"] == front.name());
        found.map_or("absent".to_owned(), |found| found["state"].as_str().unwrap().to_owned())
    };
    let mut stream = scene.stream().await.unwrap();
    assert_eq!(scene.ok(&["fronts", "cut", front.name()])["was_connected"], true);
    assert_ne!(scene.front_of(alice).await.unwrap().name(), front.name());
    scene.take_over().await.unwrap();
    stream.settles_after(&scene, Instant::now()).await.unwrap();
    assert_eq!((state().as_str(), front.metric("term").await.unwrap()), ("cut", 0.0));
    assert!(scene.fails(&["front", "cut", "Front 1"]).contains("a-z"));

    scene.ok(&["front", "admit", front.name()]);
    let is_back = async || Ok(Probe::when(state() == "connected", (), state));
    scene.wait_for("the front to follow again", PROMPT, is_back).await.unwrap();
    stream.finish(&scene).await.unwrap();
}
