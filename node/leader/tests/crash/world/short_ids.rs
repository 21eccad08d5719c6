//! A reorganisation gives the short id of one new channel to another.

use super::{OURS, World};
use crate::{commits::Order, plan};

#[test]
fn a_channel_can_get_the_short_id_that_another_had_before_a_takeover() {
    for crashes_after_reorganisation in [false, true] {
        let mut world = World::new(plan(1, Order::Right));
        let [first, second] = [0, 1].map(|link| {
            world.open(link, false);
            world.quiesce();
            world.chain.lock().unwrap().withhold().remove(0)
        });
        let channel = |world: &World, funding: &bitcoin::Transaction| {
            let mut channels = world.channels_of(OURS).into_iter();
            channels.find(|channel| channel.funding_txo.unwrap().txid == funding.compute_txid()).unwrap()
        };
        world.chain.lock().unwrap().submit(&first);
        world.mine();
        world.quiesce();
        let short_id = channel(&world, &first).short_channel_id.unwrap();
        world.crash();
        let loaded = channel(&world, &first);
        assert_eq!((loaded.short_channel_id, loaded.confirmations), (Some(short_id), Some(1)));

        // The second funding takes the place of the first, which never confirms again.
        {
            let (mut chain, mut mined) = (world.chain.lock().unwrap(), [false, true].into_iter());
            chain.submit(&second);
            chain.reorganise(1, || mined.next().unwrap_or(false));
            chain.withhold();
        }
        if crashes_after_reorganisation {
            world.quiesce();
            world.crash();
        }
        for _ in 0..4 {
            world.mine();
            world.quiesce();
        }
        let ready = channel(&world, &second);
        assert_eq!((ready.short_channel_id, ready.is_channel_ready), (Some(short_id), true));
    }
}
