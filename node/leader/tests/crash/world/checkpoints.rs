//! A large monitor gets a checkpoint in place of a full write, and the next leader continues from there.

use holdfast_encoding::Commitments;
use holdfast_model::Versions;
use lightning::{chain::channelmonitor::Balance, util::ser::Writeable};

use super::{ENDS, OURS, World};
use crate::{commits::Order, figures::Plan, plan};

#[test]
fn a_monitor_that_was_folded_on_a_copy_equals_ldks_own_without_its_history() {
    let mut world = World::new(Plan { large_monitors: true, ..plan(2, Order::Right) });
    world.crash();
    let mut own = Vec::new();
    // LDK encodes its tables in any order.
    let sorted = |mut bytes: Vec<u8>| {
        bytes.sort_unstable();
        bytes
    };
    let trimmed = |bytes: Vec<u8>| Commitments::parse(&bytes).unwrap().trim().map_or(bytes.clone(), |it| it.monitor);
    for block in 0..115 {
        if (6..16).contains(&block) {
            let (from, to) = if block % 2 == 0 { (ENDS[0], OURS) } else { (OURS, ENDS[0]) };
            world.pay_to(from, to, 5_000_000 + block, 1, true);
        }
        world.mine();
        world.quiesce();
        if block >= 90 {
            let monitors = &world.ours.monitors;
            let encoded = |id| monitors.get_monitor(id).unwrap().encode();
            own.extend(monitors.list_monitors().into_iter().map(encoded).map(trimmed).map(sorted));
        }
    }
    let stored = world.store.load(&Versions::default()).monitors;
    assert!(world.store.snapshots > stored.len() as u64, "both updates and blocks must cause folds");
    for monitor in stored {
        assert!(monitor.updates.is_empty() && own.contains(&sorted(monitor.full)));
    }
    world.crash();
    world.finish();
    assert_eq!(world.violations, []);
}

#[test]
fn a_takeover_skips_the_blocks_before_a_checkpoint_and_finds_a_close_in_those_that_replace_it() {
    let mut world = World::new(Plan { large_monitors: true, ..plan(2, Order::Right) });
    let stored_after = |world: &mut World, blocks| {
        for _ in 0..blocks {
            world.mine();
            world.quiesce();
        }
        world.store.load(&Versions::default()).versions.monitors
    };
    // The first writes after the fundings are full ones.
    let before = stored_after(&mut world, 5);
    let skipped = world.chain.lock().unwrap().height() + 1;
    assert!(stored_after(&mut world, 20) == before, "blocks have caused a full write");

    // No leader runs while a fork replaces all checkpoints, and closes a channel.
    let id = world.channels_of(ENDS[0])[0].channel_id;
    world.peers[0].manager.force_close_broadcasting_latest_txn(&id, &world.ours.id, String::new()).unwrap();
    world.settle_peer(0);
    world.chain.lock().unwrap().reorganise(5, || true);
    let funding = world.channels[&id.0].funding;
    assert!(world.chain.lock().unwrap().spender(&funding).is_some());
    world.standby = Default::default();
    world.around.bitcoind.server.fetched.lock().unwrap().clear();
    world.crash();

    let skipped = world.chain.lock().unwrap().hash(skipped);
    assert!(!world.around.bitcoind.server.fetched.lock().unwrap().contains(&skipped));
    for channel in world.ours.monitors.list_monitors() {
        let monitor = world.ours.monitors.get_monitor(channel).unwrap();
        let is_open = |balance: &Balance| matches!(balance, Balance::ClaimableOnChannelClose { .. });
        assert_eq!(monitor.get_claimable_balances().iter().any(is_open), channel != id);
        assert_eq!(monitor.current_best_block(), world.chain.lock().unwrap().tip());
    }
}
