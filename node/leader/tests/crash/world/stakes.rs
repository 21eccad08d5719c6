//! What a force-close has at stake, beyond our own commitment.

use holdfast_encoding::EncodedMonitor;
use lightning::util::ser::Writeable;

use super::{ENDS, OURS, World};

#[test]
fn a_monitor_shows_an_htlc_that_the_peer_has_not_answered_until_it_is_revoked() {
    let mut world = World::with_anchors(true);
    let offered = |world: &World| -> Vec<([u8; 32], u64)> {
        let monitors = &world.ours.monitors;
        let encoded = monitors.list_monitors().into_iter().map(|id| monitors.get_monitor(id).unwrap().encode());
        encoded
            .flat_map(|bytes| EncodedMonitor::parse(&bytes).unwrap().commitments.offered_htlcs().unwrap().concat())
            .collect()
    };
    world.pay_to(OURS, ENDS[0], 30_000_000, 1, true);
    world.commit_all();
    assert_eq!(offered(&world), [(world.payments[0].hash.0, 30_000_000)]);
    world.quiesce();
    assert!(offered(&world).is_empty());
}
