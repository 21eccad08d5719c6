//! A peer publishes its commitment while we pay it.

use super::{CloseOrder, ENDS, OURS, World};

#[test]
fn p9_a_payment_that_follows_its_channels_close_is_reported_and_a_takeover_fails_it() {
    let mut world = World::with_default_signer();
    let id = world.channels_of(ENDS[0])[0].channel_id;
    world.avoided = world.channels.keys().copied().filter(|other| *other != id.0).collect();
    world.order(id, CloseOrder::Forced);
    // This one has an HTLC on chain, so it is merely slow.
    world.peers_hold = true;
    world.pay_to(OURS, ENDS[0], 20_000_000, 1, true);
    world.quiesce();
    let commitment = world.liars_commitment(id);
    assert!(world.chain.lock().unwrap().submit(&commitment));
    world.chain.lock().unwrap().mine();
    world.sync_ours();
    world.pay_to(OURS, ENDS[0], 5_000_000, 1, true);
    world.liar_leaves();

    assert_eq!(world.ours.node.stuck_payments(), []);
    world.pass_blocks(12);
    assert_eq!(world.ours.node.stuck_payments(), [world.payments[1].hash]);
    assert!(!world.payments[1].failed);
    world.must_take_over();
    assert!(world.payments[1].failed && !world.payments[0].failed);
}
