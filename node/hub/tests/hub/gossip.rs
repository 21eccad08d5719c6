//! Gossip on its way from a peer through the leader to other peers.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant, UNIX_EPOCH},
};

use bitcoin::constants::ChainHash;
use holdfast_hub::{ChannelMessage, DialReason, Graph, Incoming};
use holdfast_ops::token_bucket::{Bucket, Rate};
use holdfast_rig::{LdkPeer, Rig, Seen, listen, soon, until};
use holdfast_wire::{
    bolt8::Keypair,
    gossip::Gossip,
    message::{decode, kind},
    testing::{Channel, Peer, node_announcement},
};
use lightning::{ln::msgs, sign::KeysManager};
use tokio::net::TcpStream;

use crate::{arrived, numbered, partner, start, tell};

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

/// Eclair sends no history for any filter, and Core Lightning none for ours. Both drop a query that overlaps another.
#[tokio::test]
async fn a_peer_that_sends_no_history_is_queried_for_its_graph() {
    let (rig, leader, front) = start().await;
    let theirs: BTreeMap<_, _> = [1, 2, 1500].map(|id| (id, channel(id).gossip(now()))).into();
    let socket = TcpStream::connect(front.address).await.unwrap();
    let key = partner(&[&leader]);
    let mut peer = soon(Peer::dial(socket, &key, &rig.key.public)).await.unwrap();
    let msgs::QueryChannelRange { chain_hash, first_blocknum, number_of_blocks } = soon(peer.expect()).await.unwrap();
    assert!(chain_hash == ChainHash::REGTEST && first_blocknum == 0 && number_of_blocks > 10_000_000);
    for (ids, sync_complete) in [(0..800, false), (800..1600, true)] {
        let short_channel_ids = ids.collect();
        let reply =
            msgs::ReplyChannelRange { chain_hash, first_blocknum, number_of_blocks, sync_complete, short_channel_ids };
        peer.send(&reply).await.unwrap();
    }
    let mut asked = Vec::new();
    while asked.len() < 1600 {
        let ids = soon(peer.expect::<msgs::QueryShortChannelIds>()).await.unwrap().short_channel_ids;
        assert!(!ids.is_empty() && ids.is_sorted());
        for gossip in ids.iter().filter_map(|id| theirs.get(id)).flatten() {
            peer.writer.send(&gossip.encode()).await.unwrap();
        }
        peer.send(&msgs::ReplyShortChannelIdsEnd { chain_hash, full_information: true }).await.unwrap();
        asked.extend(ids);
    }
    until(|| theirs.values().flatten().all(|gossip| leader.node.gossip.lock().unwrap().contains(gossip))).await;
}

/// The filter lasts as long as the connection, also after the clock is corrected.
#[tokio::test]
async fn a_front_whose_clock_is_ahead_asks_for_current_gossip() {
    let (rig, leader, _) = start().await;
    let true_time = now() - 30 * 24 * 3600;
    channel(1).gossip(true_time).into_iter().for_each(|gossip| leader.node.publish(gossip));
    let front = rig.front("two", &[&leader]).await;
    let socket = TcpStream::connect(front.address).await.unwrap();
    let mut peer = soon(Peer::dial(socket, &partner(&[&leader]), &rig.key.public)).await.unwrap();
    let filter: msgs::GossipTimestampFilter = soon(peer.expect()).await.unwrap();
    assert_eq!(filter.first_timestamp, true_time - 14 * 24 * 3600);
}

#[tokio::test]
async fn a_front_without_a_graph_asks_for_gossip_whatever_its_clock_says() {
    let (rig, leader, front) = start().await;
    let socket = TcpStream::connect(front.address).await.unwrap();
    let mut peer = soon(Peer::dial(socket, &partner(&[&leader]), &rig.key.public)).await.unwrap();
    let filter: msgs::GossipTimestampFilter = soon(peer.expect()).await.unwrap();
    assert_eq!((filter.first_timestamp, filter.timestamp_range), (0, u32::MAX));
}

/// A proxy such as Tor takes megabytes at once, so only the peer's pong shows what has arrived.
#[tokio::test]
async fn gossip_waits_for_a_pong_and_the_leaders_messages_do_not() {
    let ((rig, leader, _), nodes) = (start().await, [Keypair::random(), Keypair::random()]);
    (0..300).flat_map(|id| Channel::new(id, nodes.clone()).gossip(now())).for_each(|one| leader.node.publish(one));
    let (front, key) = (rig.front("two", &[&leader]).await, partner(&[&leader]));
    let mut peer = rig.connect(&key, &front).await;
    peer.ask_for_gossip().await.unwrap();
    let (mut messages, mut bytes) = (0, 0);
    let ping: msgs::Ping = loop {
        let message = soon(peer.reader.read()).await.unwrap();
        if let Some(ping) = decode(&message) {
            break ping;
        }
        messages += usize::from(Gossip::decode(&message).is_some());
        bytes += message.len();
        assert!(bytes < 100_000, "no ping after {bytes} bytes");
    };
    until(|| leader.node.seen(&key.public) == [Seen::Connected]).await;
    tell(&leader, &key, vec![1]);
    assert!(decode::<msgs::PeerStorage>(&soon(peer.reader.read()).await.unwrap()).is_some());
    peer.send(&msgs::Pong { byteslen: ping.ponglen }).await.unwrap();
    for _ in messages..900 {
        let kind = kind::of(&soon(peer.receive()).await.unwrap());
        assert!(matches!(kind, Some(kind::CHANNEL_ANNOUNCEMENT | kind::CHANNEL_UPDATE)));
    }
}

/// LND hangs up beyond 200 pings at once and ten a second. A small graph, sent again and again, stands for a large one.
#[tokio::test]
async fn a_long_download_pings_at_most_eight_times_a_second_after_a_burst() {
    let ((rig, leader, _), nodes) = (start().await, [Keypair::random(), Keypair::random()]);
    (0..300).flat_map(|id| Channel::new(id, nodes.clone()).gossip(now())).for_each(|one| leader.node.publish(one));
    let front = rig.front("two", &[&leader]).await;
    let mut peer = rig.connect(&partner(&[&leader]), &front).await;
    let began = Instant::now();
    for earlier_pings in 0..150 {
        peer.ask_for_gossip().await.unwrap();
        while kind::of(&soon(peer.reader.read()).await.unwrap()) != Some(kind::PING) {}
        let seconds = began.elapsed().as_secs_f64();
        assert!(f64::from(earlier_pings) <= 120.0 + 8.0 * seconds, "{earlier_pings} pings in {seconds} s");
        peer.send(&msgs::Pong { byteslen: 0 }).await.unwrap();
    }
}

#[tokio::test]
async fn a_graph_of_the_main_networks_size_stays_within_lnds_limit_on_pings() {
    const CHANNELS: u64 = 50_000;
    const OF_LND: Rate = Rate { at_once: 200, within: Duration::from_secs(20) };
    let nodes = [Keypair::random(), Keypair::random()];
    let graph: Vec<_> = (0..CHANNELS).flat_map(|id| Channel::new(id, nodes.clone()).gossip(now())).collect();
    let rig = Rig::new(Keypair::random());
    let leader = rig.leader(1);
    graph.into_iter().for_each(|one| leader.node.publish(one));
    let front = rig.front("one", &[&leader]).await;
    let mut peer = rig.connect(&partner(&[&leader]), &front).await;
    peer.ask_for_gossip().await.unwrap();

    let mut allowed = Bucket::full(OF_LND, Instant::now());
    let (mut pings, mut policies) = (0, 0);
    while policies < 2 * CHANNELS {
        match kind::of(&soon(peer.reader.read()).await.unwrap()) {
            Some(kind::CHANNEL_UPDATE) => policies += 1,
            Some(kind::PING) => {
                pings += 1;
                assert!(allowed.take(OF_LND, Instant::now()), "LND would hang up at ping {pings}");
                peer.send(&msgs::Pong { byteslen: 0 }).await.unwrap();
            }
            _ => {}
        }
    }
    assert!(pings > OF_LND.at_once, "{pings} pings do not test the limit");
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

    // One policy for an unknown channel passes unverified for each channel that resumes.
    let channel_id = lightning::ln::types::ChannelId([1; 32]);
    let ready = msgs::ChannelReady { channel_id, next_per_commitment_point: key.public, short_channel_id_alias: None };
    peer.send(&ready).await.unwrap();
    let unverified = channel(5);
    for channel in [&foreign, &unverified, &channel(6), &private] {
        peer.send(&channel.policy(0, now)).await.unwrap();
    }
    until(|| leader.node.seen(&key.public).ends_with(&[policy(&unverified), policy(&private)])).await;
    assert_eq!(leader.node.seen(&key.public).len(), expected.len() + 3);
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
