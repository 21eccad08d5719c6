//! Connections during a takeover.

use holdfast_hub::DialReason;
use holdfast_rig::{Replica, Rig, RunningFront, Seen::*, listen, soon, until};
use holdfast_wire::{bolt8::Keypair, testing::Peer};
use lightning::ln::msgs::PeerStorage;
use tokio::net::TcpStream;

use crate::{arrived, numbered, partner, tell};

async fn start() -> (Rig, Replica, Replica, RunningFront) {
    let rig = Rig::new(Keypair::random());
    let (old, new) = (rig.leader(1), rig.standby(2));
    let front = rig.front("one", &[&old, &new]).await;
    (rig, old, new, front)
}

#[tokio::test]
async fn a_peer_without_a_channel_keeps_its_connection_and_can_open_one_with_the_next_leader() {
    let ((rig, old, new, front), [idle, eager]) = (start().await, [Keypair::random(), Keypair::random()]);
    let (_idle, mut peer) = (rig.connect(&idle, &front).await, rig.connect(&eager, &front).await);
    drop(old);
    until(|| front.front.term().is_none()).await;
    peer.send(&numbered(1)).await.unwrap();
    soon(peer.ping()).await.unwrap();
    assert_eq!(front.front.readiness(), Ok(()));
    new.lead();
    until(|| new.node.seen(&eager.public) == [Connected, arrived(1)] && new.hub.is_connected(&idle.public)).await;
    tell(&new, &eager, vec![5]);
    assert_eq!(soon(peer.expect::<PeerStorage>()).await.unwrap().data, [5]);
}

#[tokio::test]
async fn p3_nothing_that_was_meant_for_one_leader_reaches_the_next() {
    let (rig, old, new, front) = start().await;
    // The first two were opening a channel, of which the next leader knows nothing. The third has not spoken yet.
    let keys = [partner(&[&old]), partner(&[&old]), partner(&[&old, &new])];
    let mut peers = futures::future::join_all(keys.iter().map(|key| rig.connect(key, &front))).await;
    peers[0].send(&numbered(1)).await.unwrap();
    until(|| old.node.seen(&keys[0].public) == [Connected, arrived(1)]).await;
    assert!(old.hub.introduce(&keys[1].public).await);
    tell(&old, &keys[1], vec![5]);
    soon(peers[1].expect::<PeerStorage>()).await.unwrap();

    // The old leader lives on, and does not know that it is stale.
    new.lead();
    until(|| front.front.term() == Some(2)).await;
    for (peer, key) in peers.iter_mut().zip(&keys) {
        let _ = peer.send(&numbered(2)).await;
        soon(peer.closed()).await;
        assert_eq!(new.node.seen(&key.public), []);
    }
    // The front calls the old leader again and again, and leaves it each time.
    until(|| old.hub.lost_fronts() >= 3).await;
    assert_eq!((front.front.term(), new.hub.lost_fronts()), (Some(2), 0));
}

#[tokio::test]
async fn a_peer_that_comes_while_nobody_leads_waits_for_the_next_leader() {
    let (rig, old, new, front) = start().await;
    let key = partner(&[&new]);
    drop(old);
    until(|| front.front.term().is_none()).await;
    let socket = TcpStream::connect(front.address).await.unwrap();
    let (peer, ()) = tokio::join!(Peer::dial(socket, &key, &rig.key.public), async { new.lead() });
    until(|| new.node.seen(&key.public) == [Connected]).await;
    peer.unwrap();
}

#[tokio::test]
async fn a_dial_that_ends_after_the_handover_connects_no_peer() {
    let ((_rig, old, _new, _front), key, (listener, address)) = (start().await, Keypair::random(), listen());
    let answer = async {
        let (socket, _) = listener.accept().await.unwrap();
        old.hub.close();
        assert!(Peer::answer(socket, &key).await.is_err());
    };
    tokio::join!(answer, async {
        old.hub.connect(key.public, &address.to_string(), DialReason::Peer).await.unwrap_err()
    });
    assert_eq!(old.node.seen(&key.public), []);
}
