//! A channel whose peer announces a funding transaction but never broadcasts it.

use std::collections::BTreeSet;

use holdfast_commit::queue::CommitLock;
use holdfast_proto::node::v1::{self, ChannelRecoveryState};
use lightning::ln::types::ChannelId;

use super::{OURS, World};
use crate::{commits::Order, figures::Plan};

#[test]
fn money_pushed_with_an_unfunded_channel_does_not_count() {
    let plan = Plan {
        seed: 1,
        order: Order::Right,
        steps: 0,
        crash_every: u64::MAX,
        large_monitors: false,
        fees_move: false,
        force_closes: true,
        opens_and_closes: 0,
        clocks_jump: false,
    };
    let mut world = World::new(plan);
    let channels = |world: &World| -> BTreeSet<ChannelId> {
        world.channels_of(OURS).iter().map(|channel| channel.channel_id).collect()
    };
    let before = channels(&world);
    world.open(0, false);
    world.quiesce();
    let withheld = world.chain.lock().unwrap().withhold();
    let id = *channels(&world).difference(&before).next().unwrap();
    let (queue, peer) = (world.ours.queue.clone(), world.peers[0].id);
    let close =
        |_: &CommitLock<'_>| world.ours.manager.force_close_broadcasting_latest_txn(&id, &peer, "unfunded".into());
    queue.with_state(close).unwrap();
    world.quiesce();
    let monitors = world.ours.monitors.clone();
    assert_eq!(world.ours.chain.events.channels.unfunded.left_in(&monitors.get_monitor(id).unwrap()), []);
    // After a block without the funding transaction, LDK would archive the channel.
    for tx in &withheld {
        assert!(world.chain.lock().unwrap().submit(tx));
    }
    world.mine();
    world.quiesce();
    // The balance counts once our commitment has spent the funding output. No mempool accepted the commitment before.
    world.repeat_claims();
    world.quiesce();
    world.mine();
    world.quiesce();
    let monitor = monitors.get_monitor(id).unwrap();
    assert!(!world.ours.chain.events.channels.unfunded.left_in(&monitor).is_empty(), "the balance counts now");
}

/// Anybody can name the funding output of a lost channel as their own.
#[test]
fn only_a_funded_channel_or_one_with_the_same_peer_stops_a_recovery() {
    let mut world = World::with_anchors(true);
    let funded = world.ours.manager.list_channels_with_counterparty(&world.peers[0].id).remove(0);
    world.open(0, false);
    world.quiesce();
    let unfunded = world.ours.manager.list_channels().into_iter().find(|it| it.confirmations == Some(0)).unwrap();
    for (channel, peer, is_refused) in [(&funded, 1, true), (&unfunded, 0, true), (&unfunded, 1, false)] {
        let entry = v1::ChannelBackupEntry {
            channel_id: channel.channel_id.to_string(),
            counterparty: world.peers[peer].id.to_string(),
            funding_outpoint: channel.funding_txo.unwrap().to_string(),
            capacity_sat: 100_000,
            channel_type: v1::ChannelType::Anchors.into(),
            channel_keys_id: "11".repeat(32),
            ..Default::default()
        };
        let request = v1::RecoverChannelsRequest {
            node_id: world.ours.id.to_string(),
            network: v1::Network::Regtest.into(),
            channels: vec![entry],
            ..Default::default()
        };
        let recoveries = world.ours.node.recoveries.clone();
        let answer = world.call(async move { recoveries.recover(request).await }).unwrap().channels.remove(0);
        assert_eq!(answer.state() == ChannelRecoveryState::Refused, is_refused, "{answer:?}");
    }
}

#[test]
fn a_channel_that_closes_before_its_first_event_is_handled_counts_as_unfunded() {
    closes_early(|world| {
        world.our_events();
        world.commit_all();
        world.exchange();
        world.commit_all();
    });
}

/// LDK then never reports it as pending.
#[test]
fn a_channel_that_closes_before_its_first_commit_counts_as_unfunded() {
    closes_early(|_| ());
}

fn closes_early(after_funding_created: fn(&mut World)) {
    let mut world = World::with_anchors(true);
    let before: BTreeSet<_> = world.channels.keys().copied().collect();
    world.open(0, false);
    let id = loop {
        world.exchange();
        if let Some(id) = world.ours.monitors.list_monitors().into_iter().find(|id| !before.contains(&id.0)) {
            break id;
        }
        world.our_events();
        world.commit_all();
    };
    after_funding_created(&mut world);
    // The peer never gets our signature.
    world.disconnect(0);
    world.ours.manager.force_close_broadcasting_latest_txn(&id, &world.peers[0].id, String::new()).unwrap();
    world.quiesce();
    assert!(world.ours.chain.events.channels.unfunded.has_closed(&id));
    world.finish();
    assert_eq!(world.violations, []);
    assert!(world.ours.monitors.get_monitor(id).is_err(), "the peer has left us a monitor at no cost");
}
