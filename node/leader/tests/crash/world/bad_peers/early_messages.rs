//! A peer sends a true message before our node is ready for it.

use bitcoin::{
    absolute::LockTime,
    secp256k1::{SECP256K1, SecretKey},
};
use holdfast_hub::{ChannelMessage, Incoming};
use lightning::ln::{msgs::ChannelReady, types::ChannelId};

use super::{CloseOrder, World};
use crate::{commits::Step, net::Message};

#[derive(Clone, Copy, Debug)]
enum LastBlock {
    AfterTheCommit,
    BeforeTheCommit,
    DuringTakeover,
}

/// A `shutdown` updates the monitor, and LDK panics if a channel that we fund reaches its depth meanwhile.
#[test]
fn p9_a_shutdown_just_before_the_last_confirmation_closes_cooperatively() {
    let mut world = World::with_default_signer();
    for last_block in [LastBlock::AfterTheCommit, LastBlock::BeforeTheCommit, LastBlock::DuringTakeover] {
        let id = world.open_until_one_block_is_missing();
        world.peers[0].manager.close_channel(&id, &world.ours.id).unwrap();
        world.order(id, CloseOrder::Cooperative);
        world.settle_peer(0);
        world.exchange();
        match last_block {
            LastBlock::AfterTheCommit => world.quiesce(),
            LastBlock::BeforeTheCommit => {}
            LastBlock::DuringTakeover => while !matches!(world.commit_step(), Step::Wrote | Step::Nothing) {},
        }
        world.chain.lock().unwrap().mine();
        match last_block {
            LastBlock::DuringTakeover => world.crash(),
            _ => world.sync_ours(),
        }
        world.pass_blocks(1);
        let close = world.chain.lock().unwrap().spender(&world.channels[&id.0].funding).cloned();
        assert!(close.is_some_and(|tx| tx.lock_time == LockTime::ZERO), "no cooperative close: {last_block:?}");
        world.must_take_over();
    }
    assert_eq!(world.violations, []);
}

/// LDK would sign the peer's first commitment for the point in `channel_ready`, while its monitor has the earlier one. It
/// could not punish that commitment.
#[test]
fn p9_a_channel_ready_before_our_first_signature_gets_no_commitment_for_its_point() {
    let mut world = World::with_default_signer();
    let earlier = world.ours.monitors.list_monitors();
    world.signer.set_paused(true);
    world.liar_asks(1_000_000);
    let Some(Message::Sent(Incoming::Channel(ChannelMessage::OpenChannel(open)))) = world.links[0].to_ours.back_mut()
    else {
        panic!("the liar has not asked")
    };
    let decoy = SecretKey::from_slice(&[7; 32]).unwrap().public_key(SECP256K1);
    let point = std::mem::replace(&mut open.common_fields.first_per_commitment_point, decoy);
    world.quiesce();
    let channel_id = world.ours.monitors.list_monitors().into_iter().find(|id| !earlier.contains(id)).unwrap();

    let early = ChannelReady { channel_id, next_per_commitment_point: point, short_channel_id_alias: None };
    world.liar_sends(ChannelMessage::ChannelReady(Box::new(early)));
    // The signature comes before the connection can end.
    world.signer.set_paused(false);
    world.ours.ask_signer_again();
    world.quiesce();
    assert!(world.peers[0].monitors.get_monitor(channel_id).is_err(), "the liar's LDK has accepted our signature");
    world.must_take_over();
}

impl World {
    fn open_until_one_block_is_missing(&mut self) -> ChannelId {
        let earlier: Vec<_> = self.channels.keys().copied().collect();
        self.open(0, true);
        self.pass_blocks(5);
        let id = ChannelId(*self.channels.keys().find(|id| !earlier.contains(id)).unwrap());
        let channel = self.our_channel(id).unwrap();
        assert_eq!([channel.confirmations, channel.confirmations_required], [Some(5), Some(6)]);
        id
    }
}
