//! Fronts that share a certificate, and replicas that share an address.

use holdfast_hub::FrontState;
use holdfast_proto::front::v1::follow_response::Kind;
use holdfast_rig::{Rig, listen, soon, until};
use holdfast_wire::bolt8::Keypair;
use tokio::{io::copy_bidirectional, net::TcpStream};

#[tokio::test]
async fn a_group_has_a_limited_number_of_names_and_is_cut_off_as_a_whole() {
    let (rig, leader, _front) = crate::start().await;
    let follow = async |instance: String| {
        let mut call = rig.link_in_group("group", &instance, &leader).follow();
        (soon(call.receive()).await.and_then(|answer| answer.kind), call)
    };
    let mut members = futures::future::join_all((0..32).map(|number| follow(format!("i{number}")))).await;
    assert!(members.iter().all(|(answer, _)| matches!(answer, Some(Kind::Leading(_)))));
    assert_eq!(leader.hub.fronts()[0].name, "group/i0");
    for (instance, says, is_twin) in [("i0", "set instance", true), ("i32", "32 fronts share", false)] {
        let refusal = soon(rig.link_in_group("group", instance, &leader).follow().receive()).await.unwrap();
        assert_eq!(refusal.twin, Some(is_twin));
        assert!(matches!(refusal.kind, Some(Kind::Refused(why)) if why.contains(says)));
    }

    leader.hub.cut(["group".to_owned()].into());
    for (_, call) in &mut members {
        assert_eq!(soon(call.receive()).await, None);
    }
    assert_eq!(follow("new".into()).await.0, None);
    let states = || leader.hub.fronts().into_iter().map(|front| (front.name, front.state)).collect::<Vec<_>>();
    until(|| states() == [("group".to_owned(), FrontState::Cut), ("one".to_owned(), FrontState::Connected)]).await;
}

#[tokio::test]
async fn a_front_finds_each_leader_through_a_load_balancer_that_begins_with_the_standbys() {
    let rig = Rig::new(Keypair::random());
    let (standby, next, leader) = (rig.standby(3), rig.standby(2), rig.leader(1));
    let ((balancer, address), targets) = (listen(), [standby.address, next.address, leader.address]);
    let (ends, mut ended) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        for target in targets.into_iter().cycle() {
            let (mut front, _) = balancer.accept().await.unwrap();
            let ends = ends.clone();
            tokio::spawn(async move {
                copy_bidirectional(&mut front, &mut TcpStream::connect(target).await.ok()?).await.ok();
                ends.send(target).ok()
            });
        }
    });
    let front = rig.front_that_finds(address).await;
    assert_eq!(front.front.term(), Some(1));
    // Extra calls that have reached a standby must not pile up there.
    while soon(ended.recv()).await != Some(next.address) {}
    drop(leader);
    next.lead();
    until(|| front.front.term() == Some(2)).await;
    rig.connect(&Keypair::random(), &front).await;
}
