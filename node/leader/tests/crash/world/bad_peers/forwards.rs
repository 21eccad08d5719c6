//! After a restore of our database, a payee claims a forward on chain.

use crate::world::{CloseOrder, ENDS, OURS, World};

#[test]
fn p6_a_lost_forward_that_is_claimed_on_chain_settles_once_and_closes_no_other_channel() {
    let mut world = World::with_default_signer();
    world.peers_hold = true;
    // The payee claims only the first.
    for msat in [50_000_000, 40_000_000] {
        world.pay_to(ENDS[1], ENDS[0], msat, 1, true);
        world.quiesce();
    }
    let claimed = world.payments[0].clone();
    let mut channels = world.channels_of(OURS).into_iter();
    let outgoing = channels.find(|it| it.pending_outbound_htlcs.iter().any(|htlc| htlc.payment_hash == claimed.hash));
    let outgoing = outgoing.unwrap().channel_id;
    let backup = world.store.back_up();

    world.peers_hold = false;
    world.avoided = world.channels.keys().copied().filter(|id| *id != outgoing.0).collect();
    world.pay_to(OURS, ENDS[0], 5_000_000, 1, true);
    world.quiesce();
    assert!(world.payments[2].claimed);
    world.order(outgoing, CloseOrder::Forced);
    world.liar_leaves();
    world.restore(backup);
    let node = world.ours.node.clone();
    assert!(world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind);
    world.search_blocks();
    world.quiesce();

    let payee = &world.peers[0].manager;
    payee.claim_funds(claimed.preimage);
    payee.force_close_broadcasting_latest_txn(&outgoing, &world.ours.id, "test".into()).unwrap();
    world.settle_peer(0);
    for _ in 0..3 {
        world.mine();
        world.quiesce();
    }
    assert_eq!(world.payments[0].sent, None, "the restored monitor has seen the claim itself");

    // The first leader dies before LDK has heard of the claim, and the third finds it settled.
    world.search_blocks();
    for _ in 0..2 {
        world.crash();
        world.search_blocks();
        world.quiesce();
        assert!(world.payments[0].sent.is_some());
        assert_eq!(world.store.forwards.iter().map(|it| it.fee_msat).collect::<Vec<_>>(), [Some(1000)]);
    }
    let unclaimed = &world.payments[1];
    assert!(unclaimed.sent.is_none() && !unclaimed.failed, "{unclaimed:?}");
    assert_eq!(world.channels_of(ENDS[1]).iter().filter(|channel| channel.is_usable).count(), 2);
    world.check_ledger();
    assert_eq!(*world.signer.heard().refusals.lock().unwrap(), []);
    assert_eq!(world.violations, []);
}

impl World {
    /// Runs one pass of the leader's search for claims.
    fn search_blocks(&mut self) {
        self.around.bitcoind.show();
        let sending = self.ours.node.payments.sending.clone();
        self.call(async move { sending.find_chain_claims().await }).unwrap();
    }
}
