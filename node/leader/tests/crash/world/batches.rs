//! Two channels in one transaction, with a crash or a lost peer in between.

use holdfast_hub::{ChannelMessage, Incoming};
use holdfast_lightning::channels::fundings::{NewChannel, Source, Stage};

use super::{OURS, World};
use crate::net::Message;

const CAPACITY_SAT: u64 = 100_000;

#[test]
fn a_batch_is_funded_wholly_or_not_at_all() {
    let faults: [fn(&mut World); 2] = [World::crash, |world| world.disconnect(1)];
    for fault in faults {
        let mut world = World::with_anchors(true);
        let spendable_sat = |world: &World| world.ours.chain.wallet.balance().spendable_sat;
        let (channels, before_sat, mut was_half_held) = (world.channels_of(OURS).len(), spendable_sat(&world), false);
        // In the first attempt, the second peer never signs. Later, one that has not accepted yet may come back and sign.
        for (attempt, steps) in (1..).zip([20, 3].into_iter().chain(7..40)) {
            let id = begin(&mut world, attempt);
            let funding = |world: &World| world.ours.chain.events.channels.fundings.get(id).unwrap();
            for _ in 0..steps {
                world.commit_all();
                world.fetch_our_messages();
                world.links[1].to_ours.retain(|message| {
                    attempt > 1
                        || !matches!(message, Message::Sent(Incoming::Channel(ChannelMessage::FundingSigned(_))))
                });
                world.deliver_one();
                for _ in 0..2 {
                    world.our_events();
                    world.commit_all();
                }
            }
            was_half_held |= funding(&world).channels.iter().filter(|member| member.is_held).count() == 1;
            fault(&mut world);
            world.quiesce();
            let ended = funding(&world);
            let is_sent = ended.txid.is_some_and(|txid| world.chain.lock().unwrap().knows(&txid));
            if is_sent {
                let has_monitor =
                    |at: usize| world.ours.monitors.get_monitor(ended.channel_id(&ended.channels[at])).is_ok();
                assert!(attempt > 1 && has_monitor(0) && has_monitor(1), "sent without a commitment");
                break;
            }
            let left = (ended.stage, world.channels_of(OURS).len(), spendable_sat(&world));
            assert_eq!(left, (Stage::Failed, channels, before_sat), "after {steps} steps");
            assert_eq!(world.ours.node.balance().closing_sat, 0);
        }
        assert_eq!(world.channels_of(OURS).len(), channels + 2);
        assert!(was_half_held);
    }
}

fn begin(world: &mut World, attempt: u128) -> u128 {
    let (ours, id) = (&world.ours, attempt << 8);
    let channels = world.peers.iter().zip(id..).map(|(peer, user_id)| {
        let config = ours.manager.get_current_config();
        NewChannel { peer: peer.id, user_id, capacity_sat: CAPACITY_SAT, push_msat: 0, config }
    });
    let (fundings, source) = (&ours.chain.events.channels.fundings, Source::Wallet { sat_per_kw: None });
    let asked = ours.queue.with_state(|locked| fundings.begin(locked, id, source, channels.collect())).unwrap();
    world.asked.extend(asked.iter().map(|temporary| (temporary.0, [CAPACITY_SAT * 1000, 0])));
    id
}
