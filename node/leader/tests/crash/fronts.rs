//! The messages that reach LDK are the same with a built-in front, with a separate one, and in this harness.
//!
//! Sockets would make a run unrepeatable. So the harness runs first, and then LDK's own peer manager sends everything that
//! the peers have said once more, through a real front and a real hub.

use holdfast_hub::{Incoming, Outgoing};
use holdfast_rig::{LdkPeer, Rig, Seen, until};
use holdfast_wire::bolt8::Keypair;
use lightning::{ln::msgs::MessageSendEvent, sign::KeysManager};

use crate::{
    net::{Message, messages},
    rng::aside,
    world::World,
};

/// Call it at the end of a run.
pub fn must_pass_on_the_same_messages(world: &World) {
    let key = KeysManager::new(&world.signer.seed, 0, 0, true).get_node_secret_key();
    let peers = [0, 1].map(|peer| (world.peers[peer].keys.clone(), world.said[peer].clone()));
    aside(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let rig = Rig::new(Keypair::from_bytes(&key.secret_bytes()).unwrap());
        for (keys, mut said) in peers {
            said.retain(|event| matches!(event.clone().into(), Outgoing::To { hang_up: false, .. }));
            for separate in [false, true] {
                runtime.block_on(replay(&rig, LdkPeer::new(keys.clone()), &said, separate));
            }
        }
    });
}

async fn replay(rig: &Rig, peer: LdkPeer, said: &[MessageSendEvent], separate: bool) {
    let mut expected = vec![Seen::Connected];
    for message in said.iter().cloned().filter_map(messages).flat_map(|(_, all)| all) {
        if let Message::Sent(message @ Incoming::Channel(_)) = message {
            expected.push(Seen::Message(message));
        }
    }
    assert!(expected.len() > 20, "the peer has hardly said anything");
    let leader = rig.leader(1);
    leader.node.channels.lock().unwrap().insert(peer.node_id);
    let front = if separate { rig.front("one", &[&leader]).await } else { rig.built_in_front(&leader).await };
    peer.dial(rig.key.public, front.address).await;
    until(|| peer.is_connected()).await;
    peer.send(said.to_vec());
    let seen = || leader.node.seen(&peer.node_id);
    until(|| seen().len() >= expected.len() || !expected.starts_with(&seen())).await;
    seen().iter().zip(&expected).for_each(|(seen, expected)| assert_eq!(seen, expected));
    assert_eq!(seen().len(), expected.len());
}
