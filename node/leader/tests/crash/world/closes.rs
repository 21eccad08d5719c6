//! Closes that come at a bad moment.

use futures::FutureExt;
use holdfast_hub::{ChannelMessage, Incoming};

use super::{CloseOrder, ENDS, OURS, World};
use crate::{commits::Order, net::Message, plan};

#[test]
fn p7_a_close_stays_cooperative_if_the_peer_repeats_its_shutdown_late() {
    let mut world = World::new(plan(2, Order::Right));
    // The peer's HTLC crosses our `shutdown`. The leader dies before it has heard of it, or of the peer's answer.
    world.pay_to(ENDS[0], OURS, 5_000_000, 1, true);
    let id = world.channels_of(ENDS[0]).iter().find(|it| !it.pending_outbound_htlcs.is_empty()).unwrap().channel_id;
    world.links[0].to_ours.clear();
    world.ours.manager.close_channel(&id, &world.peers[0].id).unwrap();
    world.order(id, CloseOrder::Cooperative);
    world.fetch_our_messages();
    world.commit_all();
    world.fetch_our_messages();
    while world.links[0].to_ours.is_empty() {
        assert!(!world.links[0].to_end.is_empty(), "the peer does not answer");
        world.deliver_one();
    }
    world.crash();

    // Our `channel_reestablish` takes seconds to reach the peer.
    world.connect(0);
    while !world.links[0].to_ours.is_empty() {
        world.deliver_one();
    }
    world.wait();
    world.fetch_our_messages();
    world.commit_all();
    world.fetch_our_messages();
    let is_shutdown =
        |message: &Message| matches!(message, Message::Sent(Incoming::Channel(ChannelMessage::Shutdown(_))));
    while !world.links[0].to_ours.iter().any(is_shutdown) {
        assert!(!world.links[0].to_end.is_empty(), "the peer does not repeat its shutdown");
        world.deliver_one();
    }
    world.finish();
    assert_eq!(world.violations, []);
    assert!(world.payments[0].sent.is_some() || world.payments[0].failed);
    assert_eq!(world.figures.cooperative, 1);
}

#[test]
fn a_force_close_that_is_signed_but_not_committed_needs_no_operator() {
    let mut world = World::new(plan(2, Order::Right));
    let channel = world.channels_of(OURS).remove(0);
    let (id, peer) = (channel.channel_id, channel.counterparty.node_id);
    world.ours.manager.force_close_broadcasting_latest_txn(&id, &peer, String::new()).unwrap();
    world.order(id, CloseOrder::Forced);
    world.crash();
    world.finish();
    assert_eq!(world.violations, []);
    assert_eq!(world.figures.forced, 1);
}

#[test]
fn dust_whose_channel_closes_before_the_claim_is_not_booked() {
    let mut world = World::new(plan(2, Order::Right));
    world.pay_to(ENDS[0], OURS, 200_000, 1, true);
    let arrivals = world.ours.chain.events.payments.arrivals.clone();
    while arrivals.waiting().now_or_never().is_none() {
        world.exchange();
        world.commit_all();
        world.our_events();
    }
    let channel = world.channels_of(OURS).into_iter().find(|it| !it.pending_inbound_htlcs.is_empty()).unwrap();
    let (id, peer) = (channel.channel_id, channel.counterparty.node_id);
    world.order(id, CloseOrder::Forced);
    world.ours.manager.force_close_broadcasting_latest_txn(&id, &peer, String::new()).unwrap();
    world.finish();
    assert_eq!(world.violations, []);
    assert!(world.payments[0].failed);
}
