//! Connections while one replica leads.

use std::sync::atomic::Ordering;

use futures::{StreamExt, future::join_all, stream};
use holdfast_hub::DialReason;
use holdfast_rig::{BALANCER, Seen::*, listen, soon, until};
use holdfast_wire::{
    bolt8::{Initiator, Keypair},
    message::encode,
    testing::Peer,
};
use lightning::ln::{
    msgs::{self, ErrorAction, MessageSendEvent},
    types::ChannelId,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
};

use crate::{arrived, numbered, partner, start, tell};

#[tokio::test]
async fn ldk_hears_of_a_stranger_only_when_it_is_needed() {
    let ((rig, leader, front), [talks, wanted]) = (start().await, [Keypair::random(), Keypair::random()]);
    let (mut peer, _other) = (rig.connect(&talks, &front).await, rig.connect(&wanted, &front).await);
    assert_eq!(leader.hub.peers().len(), 2);
    peer.writer.send(&[0x80, 1]).await.unwrap();
    peer.send(&numbered(1)).await.unwrap();
    // Its last message arrives although it disconnects immediately.
    drop(peer);
    until(|| leader.node.seen(&talks.public) == [Connected, arrived(1), Disconnected]).await;
    assert_eq!(leader.node.seen(&wanted.public), []);
    assert!(leader.hub.introduce(&wanted.public).await && !leader.hub.introduce(&talks.public).await);
    assert_eq!(leader.node.seen(&wanted.public), [Connected]);
    assert_eq!(leader.hub.last_stranded(), None, "the peer has left by itself");
}

#[tokio::test]
async fn the_steps_of_a_payment_cause_no_flush_and_other_messages_do() {
    let (rig, leader, front) = start().await;
    let key = Keypair::random();
    let mut peer = rig.connect(&key, &front).await;
    let flushes = || leader.node.flushes.load(Ordering::SeqCst);
    peer.send(&numbered(1)).await.unwrap();
    until(|| flushes() == 1).await;

    // The type and length of `update_add_htlc`, `update_fulfill_htlc`, `update_fail_htlc` and `commitment_signed`.
    let zeros = |(kind, length)| [vec![0, kind], vec![0; length]].concat();
    let steps = [(128, 1450), (130, 72), (131, 42), (132, 98)].map(zeros);
    let revocation = [zeros((133, 64)), key.public.serialize().to_vec()].concat();
    for step in steps.iter().chain([&revocation]) {
        let seen = leader.node.seen(&key.public).len();
        peer.writer.send(step).await.unwrap();
        until(|| matches!(leader.node.seen(&key.public).get(seen), Some(Message(_)))).await;
    }
    assert_eq!(flushes(), 1);

    peer.send(&numbered(2)).await.unwrap();
    until(|| flushes() == 2).await;
}

#[tokio::test]
async fn a_malformed_message_ends_the_connection_and_nothing_after_it_counts() {
    let (rig, leader, front) = start().await;
    for bad in [&[0x80, 2][..], &[0, 133, 1], &[0, 18], &[0]] {
        let key = partner(&[&leader]);
        let mut peer = rig.connect(&key, &front).await;
        [&encode(&numbered(1)), bad, &encode(&numbered(2))].iter().for_each(|bytes| peer.writer.push(bytes).unwrap());
        peer.writer.flush().await.unwrap();
        soon(peer.closed()).await;
        until(|| leader.node.seen(&key.public) == [Connected, arrived(1), Disconnected]).await;
    }
}

#[tokio::test]
async fn the_peer_gets_our_last_message_before_we_hang_up() {
    let (rig, leader, front) = start().await;
    let key = partner(&[&leader]);
    let mut peer = rig.connect(&key, &front).await;
    assert!(leader.hub.introduce(&key.public).await);
    let msg = msgs::WarningMessage { channel_id: ChannelId([1; 32]), data: "goodbye".into() };
    let action = ErrorAction::DisconnectPeerWithWarning { msg: msg.clone() };
    leader.node.outgoing.lock().unwrap().push(MessageSendEvent::HandleError { node_id: key.public, action });
    tell(&leader, &key, vec![1]);
    assert_eq!(soon(peer.expect::<msgs::WarningMessage>()).await.unwrap(), msg);
    assert!(soon(peer.expect::<msgs::PeerStorage>()).await.is_err());
}

#[tokio::test]
async fn ldk_never_sees_two_connections_of_a_peer_mixed() {
    let (rig, leader, one) = start().await;
    let (fronts, key) = ([one, rig.front("two", &[&leader]).await], partner(&[&leader]));
    let visit = async |number: u32| {
        let socket = TcpStream::connect(fronts[number as usize % 2].address).await?;
        let mut peer = Peer::dial(socket, &key, &rig.key.public).await?;
        for _ in 0..20 {
            peer.send(&numbered(number)).await?;
            peer.ping().await?;
        }
        std::io::Result::Ok(())
    };
    soon(stream::iter(0..200).map(visit).buffer_unordered(2).count()).await;
    until(|| leader.hub.peers().is_empty() && leader.node.seen(&key.public).last() == Some(&Disconnected)).await;
    let seen = leader.node.seen(&key.public);
    assert!(seen.iter().any(|seen| matches!(seen, Message(_))));
    for connection in seen.split(|seen| *seen == Disconnected).filter(|seen| !seen.is_empty()) {
        let [Connected, messages @ ..] = connection else { panic!("{connection:?}") };
        assert!(messages.iter().all(|message| *message != Connected && *message == messages[0]), "{connection:?}");
    }
}

#[tokio::test]
async fn p7_the_front_answers_pings_while_the_signer_is_away() {
    let (rig, leader, front) = start().await;
    let key = partner(&[&leader]);
    let mut peer = rig.connect(&key, &front).await;
    let away = leader.node.signer.write().await;
    for number in 0..1500 {
        peer.send(&numbered(number)).await.unwrap();
    }
    soon(peer.ping()).await.unwrap();
    drop(away);
    let all: Vec<_> = [Connected].into_iter().chain((0..1500).map(arrived)).collect();
    until(|| leader.node.seen(&key.public) == all).await;
}

#[tokio::test]
async fn peers_that_never_read_stall_nobody_else_and_are_dropped() {
    let (rig, leader, front) = start().await;
    let keys = [(); 31].map(|()| partner(&[&leader]));
    let mut peers = join_all(keys.iter().map(|key| rig.connect(key, &front))).await;
    join_all(keys.iter().map(|key| leader.hub.introduce(&key.public))).await;
    for round in 0..20 {
        keys[1..].iter().for_each(|deaf| tell(&leader, deaf, vec![0; 60_000]));
        tell(&leader, &keys[0], vec![round]);
        assert_eq!(soon(peers[0].expect::<msgs::PeerStorage>()).await.unwrap().data, [round]);
    }
    (0..500).for_each(|_| tell(&leader, &keys[1], vec![0; 60_000]));
    until(|| leader.node.seen(&keys[1].public) == [Connected, Disconnected]).await;
}

#[tokio::test]
async fn peers_that_leave_in_mid_handshake_do_not_break_the_link() {
    let (rig, leader, front) = start().await;
    let key = partner(&[&leader]);
    let mut honest = rig.connect(&key, &front).await;
    let acts = [rig.key.public, key.public].map(|node| Initiator::start(&node, Keypair::random()).1);
    let knock = async |number: usize| {
        let mut socket = TcpStream::connect(front.address).await.unwrap();
        socket.write_all(&acts[number % 2]).await.unwrap();
        socket.read_u8().await
    };
    stream::iter(0..3000).map(knock).buffer_unordered(100).count().await;
    assert!(leader.node.ecdhs.load(Ordering::SeqCst) > 2000);
    honest.send(&numbered(1)).await.unwrap();
    until(|| leader.node.seen(&key.public) == [Connected, arrived(1)]).await;
    assert_eq!(leader.hub.lost_fronts(), 0);
}

#[tokio::test]
async fn only_balancers_may_send_a_proxy_header_and_they_must() {
    let (rig, leader, front) = start().await;
    // From 192.0.2.7:4660 to 192.0.2.8:9735, with an extension that means nothing.
    let header = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x07\xc0\0\x02\x08\x12\x34\x26\x07\x04\0\x01\0";
    let connect = async |from: &str, header: &[u8]| {
        let socket = TcpSocket::new_v4()?;
        socket.bind(format!("{from}:0").parse().unwrap())?;
        let mut socket = socket.connect(front.address).await?;
        socket.write_all(header).await?;
        soon(Peer::dial(socket, &Keypair::random(), &rig.key.public)).await
    };
    assert!(connect("127.0.0.3", header).await.is_err());
    assert!(connect(BALANCER, b"").await.is_err());
    assert!(connect(BALANCER, b"PROXY TCP4 192.0.2.7 192.0.2.8 4660 9735\r\n").await.is_err());
    assert_eq!(leader.node.ecdhs.load(Ordering::SeqCst), 0);
    let _peer = connect(BALANCER, header).await.unwrap();
    until(|| leader.hub.peers().iter().any(|peer| peer.address == "192.0.2.7:4660")).await;
}

#[tokio::test]
async fn a_failed_dial_says_why() {
    let ((rig, leader, front), key, (listener, address)) = (start().await, Keypair::random(), listen());
    let dial = async |node| leader.hub.connect(node, &address.to_string(), DialReason::Peer).await.unwrap_err();
    let other_node = async { Peer::answer(listener.accept().await.unwrap().0, &Keypair::random()).await.is_err() };
    assert_eq!(tokio::join!(dial(key.public), other_node), ("the connection ended during the handshake".into(), true));
    assert!(leader.hub.connect(key.public, "127.0.0.1:1", DialReason::Peer).await.unwrap_err().contains("refused"));
    assert_eq!(dial(rig.key.public).await, "that is the id of this node");
    drop(front);
    assert_eq!(dial(key.public).await, "no front is connected");
}

#[tokio::test]
async fn the_peers_of_a_killed_or_draining_front_are_reported_and_can_be_dialed_through_another() {
    for killed in [true, false] {
        let (rig, leader, one) = start().await;
        let (key, mut stranded, (listener, address)) = (partner(&[&leader]), leader.hub.stranded(), listen());
        let (mut peer, _two) = (rig.connect(&key, &one).await, rig.front("two", &[&leader]).await);
        assert!(leader.hub.introduce(&key.public).await);
        let survivor = (!killed).then_some(one);
        if let Some(one) = &survivor {
            one.front.drain().await;
            assert_eq!(one.front.readiness(), Err("draining"));
            assert!(TcpStream::connect(one.address).await.is_err());
        }
        soon(peer.closed()).await;
        assert_eq!(soon(stranded.recv()).await, Ok(key.public));
        for _ in 0..10 {
            let answer = async { Peer::answer(listener.accept().await.unwrap().0, &key).await.unwrap() };
            let dial = async { leader.hub.connect(key.public, &address.to_string(), DialReason::Peer).await.unwrap() };
            let _peer = tokio::join!(answer, dial);
            assert_eq!(leader.hub.peers()[0].front, "two");
            leader.hub.disconnect(&key.public);
        }
        drop(survivor);
        until(|| leader.hub.fronts().len() == 1 && leader.hub.lost_fronts() == u64::from(killed)).await;
    }
}
