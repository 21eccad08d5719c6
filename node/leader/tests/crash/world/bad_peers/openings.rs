//! A peer lies while a channel opens, or about a channel that is not its own.

use holdfast_hub::{ChannelMessage, Incoming};
use holdfast_wire::testing::channel_update;
use lightning::ln::msgs::{ErrorMessage, OpenChannel};

use super::{OURS, World};
use crate::net::Message;

/// LDK closes a channel without a depth as soon as a reorganisation moves its funding.
#[test]
fn p9_only_a_trusted_peer_can_make_our_channel_ready_without_confirmations() {
    let mut world = World::with_default_signer();
    for (is_trusted, depth) in [(false, 6), (true, 0)] {
        if is_trusted {
            world.around.zero_conf_peers.insert(world.peers[0].id);
            world.must_take_over();
        }
        let earlier: Vec<_> = world.channels_of(OURS).iter().map(|channel| channel.channel_id).collect();
        world.open(0, true);
        world.talk_with_lie(|message| {
            if let ChannelMessage::AcceptChannel(accept) = message {
                accept.common_fields.minimum_depth = 0;
            }
        });
        let new = world.channels_of(OURS).into_iter().find(|channel| !earlier.contains(&channel.channel_id));
        assert_eq!(new.unwrap().confirmations_required, Some(depth));
        world.pass_blocks(6);
    }
}

/// LDK finds the request that we accept only by its temporary id.
#[test]
fn p9_a_request_that_replaces_another_is_not_accepted_in_its_place() {
    let mut world = World::with_default_signer();
    let channel_id = world.liar_asks(1_000_000);
    let Some(Message::Sent(Incoming::Channel(ChannelMessage::OpenChannel(good)))) = world.links[0].to_ours.pop_back()
    else {
        panic!("the liar has not asked")
    };
    let mut too_small = good.clone();
    too_small.common_fields.funding_satoshis = 19_000;
    too_small.channel_reserve_satoshis = 1000;
    // LDK would take this type, because it ignores the zeros.
    let mut bloated = good.clone();
    let mut flags = good.common_fields.channel_type.as_ref().unwrap().le_flags().to_vec();
    flags.resize(60_000, 0);
    bloated.common_fields.channel_type = Some(lightning::types::features::ChannelTypeFeatures::from_le_bytes(flags));
    let mut is_accepted = |requests: &[&OpenChannel]| {
        for request in requests {
            world.liar_sends(ChannelMessage::ErrorMessage(Box::new(ErrorMessage { channel_id, data: String::new() })));
            world.liar_sends(ChannelMessage::OpenChannel(Box::new((*request).clone())));
        }
        // The hub fetches messages while events are handled, so an acceptance can leave before the next event undoes it.
        world.our_events();
        world.what_liar_hears().iter().any(|message| matches!(message, ChannelMessage::AcceptChannel(_)))
    };
    assert!(!is_accepted(&[&good, &too_small]));
    assert!(!is_accepted(&[&too_small]));
    assert!(is_accepted(&[&good]), "after a refusal, LDK peers ask again under the same id");
    assert!(!is_accepted(&[&bloated]));
}

/// LDK would answer with an error that has the channel's id.
#[test]
fn p9_a_policy_for_the_private_channel_of_another_peer_gets_no_answer() {
    let mut world = World::with_default_signer();
    world.handshake.announce_for_forwarding = false;
    world.open(1, true);
    world.pass_blocks(6);
    let private = world.channels_of(OURS).into_iter().find(|channel| channel.confirmations == Some(6)).unwrap();
    assert!(private.is_usable && !private.is_announced);
    for short_id in [private.short_channel_id, private.outbound_scid_alias] {
        world.liar_sends(ChannelMessage::ChannelUpdate(Box::new(channel_update(short_id.unwrap()))));
        let heard = world.what_liar_hears();
        assert!(heard.is_empty(), "{heard:?}");
    }
}

/// A peer's funding can arrive while a block is handed out. Its monitor then misses that block.
#[test]
fn p9_a_reorganisation_passes_over_a_monitor_that_lacks_the_block() {
    let mut world = World::with_default_signer();
    let earlier = world.ours.monitors.list_monitors();
    world.liar_asks(1_000_000);
    world.quiesce();
    let id = world.ours.monitors.list_monitors().into_iter().find(|id| !earlier.contains(id)).unwrap();
    let fork = world.chain.lock().unwrap().tip();
    world.pass_blocks(1);
    let chain = &world.ours.chain;
    let monitor = world.ours.monitors.get_monitor(id).unwrap();
    monitor.blocks_disconnected(fork, chain.broadcaster.clone(), chain.fees.clone(), &&world.log);
    drop(monitor);

    world.chain.lock().unwrap().reorganise(1, || true);
    world.pass_blocks(6);
    assert!(world.our_channel(id).unwrap().is_usable);
}

impl World {
    /// Takes all that our node has to say to the liar, so that its LDK hears none of it.
    fn what_liar_hears(&mut self) -> Vec<ChannelMessage> {
        self.fetch_our_messages();
        self.commit_all();
        self.fetch_our_messages();
        let about_channel = |message| match message {
            Message::Sent(Incoming::Channel(message)) => Some(message),
            _ => None,
        };
        self.links[0].to_end.drain(..).filter_map(about_channel).collect()
    }
}
