//! No thefts: the cases in which an honest node's channel waits, and what ends the wait.

use super::{
    bound::{BTC, bounded, may_forward, often, set_bound},
    channel::Terms,
    places::{closing_cost_sat, ordered, peers, with_places},
    script::stopped_by,
    world::{OURS, World},
};

const PAYER: usize = 0;
const PAYEE: usize = 1;
/// The signer agrees to one such forward at a time.
const SAT: u64 = 14_000_000;
/// The rate of our commitments if mempools accept nothing below 800 sat/vB, in satoshi per 1000 weight units.
const SPIKE: u32 = 250_000;

#[test]
fn no_channel_waits_because_a_signer_has_restarted() {
    let mut world = bounded();
    assert_eq!([world.channel(0, 2 * BTC), own_channel(&mut world)], [PAYER, PAYEE]);
    agree_to_forward(&mut world, 1, SAT);
    world.restart();
    world.agree(PAYER, |terms| terms.incoming(2, SAT)).unwrap();
    assert!(!may_forward(&world, [PAYER, PAYEE], 2, SAT), "the slow forward keeps its room");
    world.agree(PAYEE, |terms| terms.outgoing(1, SAT)).unwrap();
    agree_to_forward(&mut world, 3, 1_000_000);
}

#[test]
fn htlcs_from_before_a_restart_count_once_and_block_no_payment_of_ours() {
    let mut world = bounded();
    assert_eq!([world.channel(0, 2 * BTC), own_channel(&mut world)], [PAYER, PAYEE]);
    world.agree(PAYER, |terms| terms.incoming(1, SAT).incoming(2, BTC)).unwrap();
    world.restart();
    world.order_payment(3, 100_000).unwrap();
    world.approve(3, 100_000, None).unwrap();
    world.agree(PAYER, |terms| terms.fails(2)).unwrap();
    assert!(may_forward(&world, [PAYER, PAYEE], 1, SAT));
}

/// The refusal raises the alert, costs nothing and holds no other channel. A pass or a higher limit ends the wait.
#[test]
fn a_full_channel_waits_in_a_fee_spike() {
    for has_pass in [true, false] {
        let mut world = with_places(1);
        assert_eq!([peers(&mut world, 2 * BTC), own_channel(&mut world)], [PAYER, PAYEE]);
        world.agree(PAYEE, |terms| terms.feerate(SPIKE)).unwrap();
        let loss = world.status().loss;
        let refused = world.agree(PAYEE, fill_slots);
        stopped_by("commitment-feerate", refused.clone());
        assert_eq!((world.status().refusals["commitment-feerate"], world.status().loss), (1, loss));
        world.agree(PAYER, |terms| terms.incoming(3, 100_000)).unwrap();
        world.agree(PAYER, |terms| terms.claimed(3)).unwrap();
        if has_pass {
            world.pass("commitment-feerate", refused);
        } else {
            world.rules.max_commitment_fee_sat *= 2;
            world.restart();
        }
        assert!(closing_cost_sat(&world) > loss.unwrap().closing_cost_sat() + 900_000);
        world.agree(PAYEE, fill_slots).unwrap();

        // The channel keeps the higher limit, and a force-close needs no room.
        world.move_clock(48);
        world.rules.max_commitment_fee_sat = 1;
        set_bound(&mut world, 1);
        world.agree(PAYEE, |terms| terms.fails(9)).unwrap();
        world.publish(PAYEE, OURS, world.channels[PAYEE].signed[OURS as usize].len() - 1).unwrap();
    }
}

/// Mempools accept nothing below 200 sat/vB, so our commitments pay 250.
#[test]
fn no_channel_waits_for_the_fees_of_other_channels() {
    let mut world = bounded();
    let channels = [(); 4].map(|()| own_channel(&mut world));
    set_bound(&mut world, 100_000);
    for of in channels {
        world.agree(of, |terms| fill_slots(terms).feerate(SPIKE / 4)).unwrap();
    }
    world.order_payment(1, BTC).unwrap();
    world.agree(channels[0], |terms| terms.outgoing(1, BTC)).unwrap();
}

fn own_channel(world: &mut World) -> usize {
    let of = ordered(world, 128, 2 * BTC);
    world.agree(of, |terms| terms.gives(50_000)).unwrap();
    of
}

fn agree_to_forward(world: &mut World, payment: u8, sat: u64) {
    world.agree(PAYER, |terms| terms.incoming(payment, sat)).unwrap();
    assert!(may_forward(world, [PAYER, PAYEE], payment, sat));
}

fn fill_slots(terms: Terms) -> Terms {
    often(50, |terms| terms.incoming(9, 400))(terms)
}
