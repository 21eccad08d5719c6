//! A block is replaced just after a channel has opened or closed.

use holdfast_commit::queue::CommitLock;

use super::{CloseOrder, OURS, World};
use crate::{commits::Order, plan};

impl World {
    fn mine_and_rest(&mut self, blocks: u32) {
        for _ in 0..blocks {
            self.mine();
            self.quiesce();
        }
    }
}

#[test]
fn our_channel_survives_the_loss_of_its_first_five_blocks_although_the_peer_wants_only_one() {
    let mut worlds = (1..).map(|seed| World::new(plan(seed, Order::Right)));
    let mut world = worlds.find(|world| world.handshake.minimum_depth == 1).unwrap();
    world.open(0, true);
    world.quiesce();
    // Only our node sees the blocks, because an LDK peer would close the channel itself.
    for _ in 0..5 {
        world.chain.lock().unwrap().mine();
    }
    world.sync_ours();
    assert!(world.channels_of(OURS).iter().any(|channel| channel.confirmations == Some(5)));
    world.chain.lock().unwrap().reorganise(5, || false);
    world.sync_ours();
    world.mine_and_rest(6);
    assert_eq!(world.channels_of(OURS).iter().filter(|channel| channel.is_usable).count(), 5);
}

#[test]
fn our_funding_comes_back_if_it_confirms_again_after_a_reorganisation_has_closed_its_channel() {
    let mut world = World::with_anchors(true);
    world.open(0, true);
    world.quiesce();
    world.mine_and_rest(6);
    let channel = world.channels_of(OURS).into_iter().find(|channel| channel.confirmations == Some(6)).unwrap();
    assert!(channel.is_usable);
    world.order(channel.channel_id, CloseOrder::Forced);
    world.chain.lock().unwrap().reorganise(6, || false);
    world.sync_ours();
    world.quiesce();
    assert!(world.channels_of(OURS).iter().all(|open| open.channel_id != channel.channel_id));
    world.crash();
    world.finish();
    assert_eq!(world.violations, []);
    assert!(world.funded(&channel.channel_id.0));
}

#[test]
fn a_force_close_goes_on_when_the_block_before_it_is_replaced() {
    for crashes in [false, true] {
        let mut world = World::with_anchors(true);
        let channel = world.channels_of(OURS).remove(0);
        let (id, peer) = (channel.channel_id, channel.counterparty.node_id);
        let close =
            |_: &CommitLock<'_>| world.ours.manager.force_close_broadcasting_latest_txn(&id, &peer, String::new());
        world.ours.queue.with_state(close).unwrap();
        world.quiesce();
        world.chain.lock().unwrap().reorganise(1, || false);
        if crashes {
            world.crash();
        }
        world.sync_ours();
        world.quiesce();
        world.chain.lock().unwrap().withhold();
        world.repeat_claims();
        world.quiesce();
        let (funding, sent) =
            (channel.funding_txo.unwrap().into_bitcoin_outpoint(), world.chain.lock().unwrap().withhold());
        assert!(world.ours.monitors.get_monitor(id).unwrap().has_pending_claims(), "crashes: {crashes}");
        assert!(sent.iter().any(|tx| tx.input[0].previous_output == funding), "crashes: {crashes}");
    }
}
