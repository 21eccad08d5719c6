//! The node forwards an onion message to a peer that LDK has not heard of.

use bitcoin::secp256k1::Secp256k1;
use holdfast_local::{Deployment, crowd::Crowd};
use holdfast_softhsm_tests::{PROMPT, Scene};
use holdfast_wire::bolt8::Keypair;
use ldk_node::lightning::{
    blinded_path::EmptyNodeIdLookUp,
    ln::msgs::OnionMessage,
    offers::invoice_error::InvoiceError,
    onion_message::{
        messenger::{Destination, OnionMessagePath, create_onion_message},
        offers::OffersMessage,
    },
    sign::KeysManager,
};
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn an_onion_message_reaches_a_stranger_that_has_never_spoken() {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await.unwrap();
    let (crowd, key) = (Crowd::at(&scene, &scene.replicas()[0].peer_address()).await.unwrap(), Keypair::random());
    let mut recipient = crowd.join(0, &key).await.unwrap();
    let mut sender = crowd.join(1, &Keypair::random()).await.unwrap();
    let path = OnionMessagePath {
        intermediate_nodes: vec![scene.node_id().await.unwrap()],
        destination: Destination::Node(key.public),
        first_node_addresses: Vec::new(),
    };
    let keys = &KeysManager::new(&[1; 32], 0, 0, true);
    let content = OffersMessage::InvoiceError(InvoiceError::from_string("hello".into()));
    let created = create_onion_message(&keys, &keys, &&EmptyNodeIdLookUp {}, &Secp256k1::new(), path, content, None);
    sender.send(&created.unwrap().1).await.unwrap();
    timeout(PROMPT, recipient.expect::<OnionMessage>()).await.unwrap().unwrap();
}
