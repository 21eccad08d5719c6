//! The thief wants a channel from our node to itself, so that one funding output has two records. Each payment through it
//! would look like a deposit, or like the repayment of a forward, although no money comes in.

use holdfast_signer::keys::funding_output;

use super::game::BTC;
use crate::thefts::{channel::Channel, places::with_places, script::stopped_by, world::World};

#[test]
fn he_registers_the_other_end_of_a_channel_at_each_stage_of_its_life() {
    let stages: [fn(&mut World); 5] = [
        |_| (),
        |world| world.agree(0, |terms| terms).unwrap(),
        // An unfunded channel loses its place by then, but must not be forgotten.
        |world| {
            world.move_clock(30 * 24);
            world.ignore_alarms(10);
        },
        |world| world.fund(0),
        World::restart,
    ];
    for we_fund in [true, false] {
        let mut world = with_places(32);
        let [first, _] = both_ends(&world, we_fund);
        world.register(first).unwrap();
        for stage in stages {
            stage(&mut world);
            let [_, second] = both_ends(&world, we_fund);
            stopped_by("channel-id-reuse", world.register(second));
        }
    }
}

fn both_ends(world: &World, first_funds: bool) -> [Channel; 2] {
    let mut ends = [(1, first_funds), (2, !first_funds)]
        .map(|(id, funds)| Channel::new(&world.keys, [id; 32], funds, true, if funds { BTC } else { 0 }, 0));
    for (end, other) in [(0, 1), (1, 0)] {
        ends[end].peer = world.keys.channel(&ends[other].keys_id);
        ends[end].ours.channel_value_satoshis = BTC;
        ends[end].ours.counterparty_parameters.as_mut().unwrap().pubkeys = ends[other].ours.holder_pubkeys.clone();
    }
    let input = ends[0].funding.input[0].clone();
    for (end, other) in [(0, 1), (1, 0)] {
        ends[end].theirs = ends[other].ours.clone();
        ends[end].funding.output = vec![funding_output(&ends[end].ours).unwrap()];
        ends[end].fund_from(input.clone());
    }
    ends
}
