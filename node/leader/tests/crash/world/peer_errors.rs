//! Which errors of a peer close a channel, and whom the node then names as the closer.

use std::sync::Arc;

use holdfast_commit::kv::BufferedKv;
use holdfast_hub::{ChannelMessage, Incoming};
use holdfast_lightning::channels::history::History;
use holdfast_proto::node::v1::{self, CloseKind};
use lightning::ln::{channel_state::ChannelDetails, msgs::ErrorMessage, types::ChannelId};

use super::{CloseOrder, ENDS, OURS, World};
use crate::{commits::Order, net::Message, plan};

impl World {
    fn hear_error(&mut self, link: usize, channel_id: ChannelId, text: &str) {
        let error = ChannelMessage::ErrorMessage(Box::new(ErrorMessage { channel_id, data: text.into() }));
        self.ours.receive(self.peers[link].id, Message::Sent(Incoming::Channel(error)));
        self.fetch_our_messages();
    }

    fn is_hanging_up(&self, link: usize) -> bool {
        self.links[link].to_end.iter().any(|message| matches!(message, Message::Disconnect))
    }

    /// Offers the first peer an HTLC that it has not seen yet, and returns the channel.
    fn offer_htlc(&mut self) -> ChannelDetails {
        self.pay_to(ENDS[1], ENDS[0], 5_000_000, 1, true);
        for _ in 0..1000 {
            let channels = self.channels_of(OURS);
            if let Some(channel) = channels.into_iter().find(|it| !it.pending_outbound_htlcs.is_empty()) {
                return channel;
            }
            self.deliver_one();
            self.commit_all();
            self.fetch_our_messages();
            self.our_events();
        }
        panic!("our node does not forward the payment");
    }

    /// Confirms the closing transaction, and returns what operators then see.
    fn confirm_close(&mut self, channel: &ChannelDetails) -> (CloseKind, String) {
        self.quiesce();
        self.mine();
        self.quiesce();
        let closed = self.ours.chain.events.channels.history.complete(v1::Channel {
            funding_outpoint: channel.funding_txo.unwrap().to_string(),
            close_reason: self.store.close_reasons[&channel.channel_id.0].clone(),
            ..Default::default()
        });
        assert!(closed.closing_height.is_some(), "{closed:?}");
        (closed.close_kind(), closed.close_reason)
    }
}

#[test]
fn p7_lnds_internal_error_costs_only_the_connection() {
    let mut world = World::new(plan(2, Order::Right));
    let id = world.offer_htlc().channel_id;
    world.hear_error(1, id, "internal error");
    assert!(!world.is_hanging_up(1), "the channel belongs to the other peer");
    for failing in [vec![], vec![id.to_string()]] {
        world.hear_error(0, id, "internal error");
        assert!(world.is_hanging_up(0));
        world.disconnect(0);
        world.quiesce();
        assert_eq!(world.ours.node.peers.failing_channels(), failing);
    }
    assert!(world.channels_of(OURS).iter().any(|it| it.channel_id == id && it.is_usable));
    assert!(world.payments[0].sent.is_some());
    assert_eq!(world.violations, []);
}

#[test]
fn an_htlcs_deadline_still_closes_the_channel_after_an_internal_error() {
    let mut world = World::new(plan(2, Order::Right));
    let channel = world.offer_htlc();
    world.hear_error(0, channel.channel_id, "internal error");
    world.disconnect(0);
    world.links[0].is_away = true;
    world.quiesce();
    world.order(channel.channel_id, CloseOrder::Forced);
    // LDK grants the peer three more blocks.
    while world.chain.lock().unwrap().height() < channel.pending_outbound_htlcs[0].cltv_expiry + 3 {
        world.mine();
    }
    let (kind, reason) = world.confirm_close(&channel);
    assert_eq!(kind, CloseKind::ForcedByUs);
    assert!(reason.starts_with("this node force-closed") && reason.contains("timed out"), "{reason}");
}

#[test]
fn an_internal_error_ends_a_channel_that_has_no_funding_yet() {
    let mut world = World::new(plan(2, Order::Right));
    let id = world.ours.manager.create_channel(world.peers[0].id, 100_000, 0, 77, None, None).unwrap();
    // LDK asks again for each simpler type of channel.
    (0..4).for_each(|_| world.hear_error(0, id, "internal error"));
    assert!(world.ours.manager.list_channels().iter().all(|it| it.channel_id != id));
    assert!(!world.is_hanging_up(0));
}

#[test]
fn a_force_close_names_the_side_that_published_its_commitment() {
    const DATA_LOSS: &str = "unable to resume channel, recovery required";
    let ours = format!("this node force-closed the channel because the peer sent an error: {DATA_LOSS}");
    for (sends_error, publishes, expected) in [
        (true, false, (CloseKind::ForcedByUs, ours.clone())),
        (true, true, (CloseKind::ForcedByPeer, format!("the peer's commitment confirmed, although {ours}"))),
        (false, true, (CloseKind::ForcedByPeer, "the peer force-closed the channel".into())),
    ] {
        let mut world = World::with_anchors(false);
        let channel = world.ours.manager.list_channels_with_counterparty(&world.peers[0].id).remove(0);
        let id = channel.channel_id;
        world.order(id, CloseOrder::Forced);
        if publishes {
            world.peers[0].manager.force_close_broadcasting_latest_txn(&id, &world.ours.id, String::new()).unwrap();
        }
        if sends_error {
            world.hear_error(0, id, DATA_LOSS);
        }
        world.disconnect(0);
        world.links[0].is_away = true;
        assert_eq!(world.confirm_close(&channel), expected);
    }
}

/// The signers' watchtower publishes our commitment while no replica leads.
#[test]
fn our_commitment_counts_as_ours_whoever_has_sent_it() {
    let mut world = World::with_anchors(false);
    let channel = world.ours.manager.list_channels_with_counterparty(&world.peers[0].id).remove(0);
    let funding = channel.funding_txo.unwrap().into_bitcoin_outpoint();
    world.order(channel.channel_id, CloseOrder::Forced);
    world.hear_error(0, channel.channel_id, "sync error");
    world.disconnect(0);
    world.links[0].is_away = true;
    world.confirm_close(&channel);

    // This history has not seen the broadcast.
    let history = History::new(Arc::new(BufferedKv::new(Arc::default(), [])), world.ours.monitors.clone());
    history.saw_open(&[channel]);
    let chain = world.chain.lock().unwrap();
    history.saw_spend(chain.spender(&funding).unwrap(), Some(chain.height()));
    let closed = history.complete(v1::Channel { funding_outpoint: funding.to_string(), ..Default::default() });
    assert_eq!(closed.close_kind(), CloseKind::ForcedByUs);
}
