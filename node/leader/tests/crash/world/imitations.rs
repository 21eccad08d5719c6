//! Peers send bytes that look like what LDK stores.

use holdfast_encoding::EncodedManager;
use holdfast_hub::{ChannelMessage, Incoming};
use lightning::{
    ln::{channel_state::ChannelShutdownState, msgs::PeerStorage},
    util::ser::{LengthReadable, Writeable},
};

use super::{CloseOrder, ENDS, OURS, World};
use crate::{commits::Order, net::Message, plan};

#[test]
fn p7_a_backup_that_imitates_a_channel_hides_no_close_and_no_balance() {
    let (mut world, imitation) = imitated();
    let backup = ChannelMessage::PeerStorage(Box::new(PeerStorage { data: imitation.clone() }));
    world.ours.receive(world.peers[0].id, Message::Sent(Incoming::Channel(backup)));
    let channel = world.channels_of(OURS).remove(0);
    world.ours.manager.close_channel(&channel.channel_id, &channel.counterparty.node_id).unwrap();
    world.order(channel.channel_id, CloseOrder::Cooperative);
    world.fetch_our_messages();
    world.commit_all();
    assert!(contains(world.store.manager.as_ref().unwrap(), &imitation));
    world.crash();
    assert_eq!(world.channels_of(OURS)[0].channel_shutdown_state, Some(ChannelShutdownState::NotShuttingDown));
    world.check_ledger();
    world.finish();
    assert_eq!(world.violations, []);
    assert_eq!(world.figures.cooperative, 1);
}

#[test]
fn an_onion_or_a_failure_that_imitates_a_channel_changes_no_channel() {
    let (mut world, imitation) = imitated();
    let shares = |manager: &[u8]| -> Vec<_> {
        EncodedManager::parse(manager).unwrap().channels.iter().map(|one| (one.id, one.share_msat)).collect()
    };
    let before = shares(&world.ours.manager.encode());
    for in_onion in [true, false] {
        world.pay_to(ENDS[0], ENDS[1], 5_000_000, 1, false);
        let mut was_stored = false;
        for _ in 0..100 {
            for message in world.links.iter_mut().flat_map(|link| &mut link.to_ours) {
                match message {
                    Message::Sent(Incoming::Channel(ChannelMessage::UpdateAddHTLC(add))) if in_onion => {
                        add.onion_routing_packet.hop_data[..imitation.len()].copy_from_slice(&imitation);
                    }
                    Message::Sent(Incoming::Channel(ChannelMessage::UpdateFailHTLC(fail))) => {
                        let bytes = (fail.channel_id, fail.htlc_id, &imitation).encode();
                        **fail = LengthReadable::read_from_fixed_length_buffer(&mut &bytes[..]).unwrap();
                    }
                    _ => {}
                }
            }
            for step in [World::deliver_one, World::our_events, World::commit_all, World::fetch_our_messages] {
                step(&mut world);
                let manager = world.ours.manager.encode();
                was_stored = was_stored || contains(&manager, &imitation);
                assert_eq!(shares(&manager), before);
            }
        }
        assert!(was_stored && world.payments.last().unwrap().failed, "in the onion: {in_onion}");
    }
}

/// The imitation is a mark, and the beginning of our own manager with its first channel.
fn imitated() -> (World, Vec<u8>) {
    let world = World::new(plan(2, Order::Right));
    let imitation = [b"imitated", &world.ours.manager.encode()[..1000]].concat();
    (world, imitation)
}

fn contains(manager: &[u8], part: &[u8]) -> bool {
    manager.windows(part.len()).any(|bytes| bytes == part)
}
