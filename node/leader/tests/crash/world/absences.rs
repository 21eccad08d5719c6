//! Payments wait for peers who are about to resume their channels.

use super::World;
use crate::{commits::Order, plan};

#[test]
fn a_peer_is_absent_from_each_disconnection_until_it_resumes() {
    let mut world = World::new(plan(2, Order::Right));
    let absent = |world: &World| {
        let peers = &world.ours.node.payments.forwards.absent;
        [0, 1].map(|link| peers.any(&world.ours.manager, |peer| *peer == world.peers[link].id))
    };
    for link in [0, 1, 0] {
        assert_eq!(absent(&world), [false; 2]);
        world.disconnect(link);
        assert_eq!(absent(&world), [link == 0, link == 1]);
        world.connect(link);
        assert_eq!(absent(&world), [link == 0, link == 1]);
        world.quiesce();
    }
    world.crash();
    assert_eq!(absent(&world), [true; 2]);
}
