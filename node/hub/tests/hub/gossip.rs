//! Gossip on its way from a peer through the leader to other peers.

use std::{sync::Arc, time::UNIX_EPOCH};

use holdfast_hub::{ChannelMessage, DialReason, Graph, Incoming};
use holdfast_rig::{LdkPeer, Rig, Seen, listen, soon, until};
use holdfast_wire::{
    bolt8::Keypair,
    gossip::Gossip,
    testing::{Channel, node_announcement},
};
use lightning::{ln::msgs, sign::KeysManager};

use crate::{arrived, numbered, partner, start};

fn now() -> u32 {
    UNIX_EPOCH.elapsed().unwrap().as_secs() as u32
}

fn channel(id: u64) -> Channel {
    Channel::new(id, [Keypair::random(), Keypair::random()])
}

/// That many messages also make both sides rotate their keys.
#[tokio::test]
async fn ldks_peer_manager_gets_the_graph_whoever_has_dialed() {
    let (rig, leader, early) = start().await;
    let [calling, called] = [1, 2].map(|seed| LdkPeer::new(Arc::new(KeysManager::new(&[seed; 32], 0, 0, true))));
    let (listener, address) = listen();
    let dial = async { leader.hub.connect(called.node_id, &address.to_string(), DialReason::Peer).await.unwrap() };
    tokio::join!(called.accept(&listener), dial);

    let mut source = rig.connect(&partner(&[&leader]), &early).await;
    for gossip in (0..400).flat_map(|id| channel(id).gossip(now())) {
        source.writer.send(&gossip.encode()).await.unwrap();
    }
    until(|| called.channels() == 400).await;
    let late = rig.front("two", &[&leader]).await;
    calling.dial(rig.key.public, late.address).await;
    until(|| calling.channels() == 400).await;
    assert_eq!(leader.node.seen(&calling.node_id), []);
    assert_eq!(leader.node.gossip.lock().unwrap().len(), 1200, "the leader sees each message once");
}

#[tokio::test]
async fn the_leader_is_spared_forged_repeated_and_restless_gossip() {
    let ((rig, leader, _), known, now) = (start().await, channel(1), now());
    known.gossip(now).into_iter().for_each(|gossip| leader.node.publish(gossip));
    let front = rig.front("two", &[&leader]).await;
    let mut peer = rig.connect(&partner(&[&leader]), &front).await;
    let mut forged = channel(2).announcement();
    forged.contents.short_channel_id = 3;
    let restless: Vec<_> = (1..50).map(|later| Gossip::Policy(known.policy(0, now + later))).collect();
    let last = [node_announcement(&known.nodes[0], now)];
    let forged = [Gossip::Channel(forged.into()), Gossip::Policy(channel(1).policy(1, now + 1))];
    for gossip in [&forged[..], &known.gossip(now), &known.gossip(now - 1), &restless, &last].concat() {
        peer.writer.send(&gossip.encode()).await.unwrap();
    }
    until(|| leader.node.gossip.lock().unwrap().ends_with(&last)).await;
    assert_eq!(leader.node.gossip.lock().unwrap()[3..], [&restless[..10], &last].concat());
}

#[tokio::test]
async fn ldk_gets_only_a_peers_policies_for_channels_with_us() {
    let ((rig, leader, _), now) = (start().await, now());
    let key = partner(&[&leader]);
    let with = |id, other: &Keypair| Channel { id, nodes: [key.clone(), other.clone()] };
    let (public, private, foreign) = (with(1, &rig.key), with(2, &rig.key), with(3, &Keypair::random()));
    [public.gossip(now), foreign.gossip(now)].concat().into_iter().for_each(|gossip| leader.node.publish(gossip));
    let front = rig.front("two", &[&leader]).await;
    let mut peer = rig.connect(&key, &front).await;
    peer.send(&numbered(1)).await.unwrap();
    for channel in [&foreign, &channel(4), &public, &private] {
        peer.send(&channel.policy(0, now)).await.unwrap();
    }
    let policy =
        |of: &Channel| Seen::Message(Incoming::Channel(ChannelMessage::ChannelUpdate(of.policy(0, now).into())));
    let expected = [Seen::Connected, arrived(1), policy(&public), policy(&private)];
    until(|| leader.node.seen(&key.public) == expected).await;
}

#[tokio::test]
async fn the_next_leader_gets_the_gossip_that_its_saved_graph_lacks() {
    let (rig, now, known) = (Rig::new(Keypair::random()), now(), channel(1));
    let (old, new) = (rig.leader(1), rig.standby(2));
    let all = [&known.gossip(now)[..], &channel(2).gossip(now), &[Gossip::Policy(known.policy(1, now + 1))]].concat();
    all.iter().for_each(|gossip| old.node.publish(gossip.clone()));
    all[..3].iter().for_each(|gossip| new.node.publish(gossip.clone()));
    let front = rig.front("one", &[&old, &new]).await;
    let mut peer = rig.connect(&Keypair::random(), &front).await;
    drop(old);
    peer.ask_for_gossip().await.unwrap();
    soon(peer.expect::<msgs::ChannelAnnouncement>()).await.expect("the front needs no leader for this");
    new.lead();
    until(|| *new.node.gossip.lock().unwrap() == all).await;
}
