//! No thefts: the cases in which an honest node's channel waits, and what ends the wait.

use super::{
    bound::{BOUND, BTC, bounded, may_forward, often, set_bound},
    channel::Terms,
    room::risky_deposits,
    script::stopped_by,
    world::{OURS, World},
};

const PAYER: usize = 0;
const PAYEE: usize = 1;
/// The signer agrees to one such forward at a time.
const SAT: u64 = 7_000_000;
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

#[test]
fn declined_deposits_block_neither_other_deposits_nor_our_payments() {
    let mut world = bounded();
    set_bound(&mut world, 5_000_000);
    let other = world.channel(BTC, BTC);
    world.agree(other, |terms| terms.incoming(1, BTC / 2)).unwrap();
    let mut deposits = risky_deposits(&mut world);
    deposits.sort_by_key(|(_, payment)| world.may_claim(*payment));
    let [(_, last), rest @ ..] = deposits;
    assert!(world.may_claim(1) && !world.may_claim(last));
    world.order_payment(2, 100_000).unwrap();
    world.approve(2, 100_000, None).unwrap();
    rest.into_iter().for_each(|(of, payment)| world.agree(of, |terms| terms.fails(payment)).unwrap());
    assert!(world.may_claim(last));
}

#[test]
fn a_channel_waits_in_a_fee_spike() {
    let cause = |world: &mut World| {
        world.agree(PAYEE, fill_slots).unwrap();
        spike(world);
    };
    waits(cause, |terms| terms.feerate(SPIKE));
}

/// The fee for the peer's HTLCs has counted since the rate rose.
#[test]
fn no_channel_waits_while_its_rate_lags_behind_a_falling_market() {
    let mut world = bounded();
    assert_eq!([world.channel(0, 2 * BTC), own_channel(&mut world)], [PAYER, PAYEE]);
    world.agree(PAYEE, |terms| terms.feerate(SPIKE)).unwrap();
    set_bound(&mut world, 100_000);
    world.agree(PAYEE, fill_slots).unwrap();
}

/// After `cause`, the signer refuses `change` in the payee's channel. That raises the alert, costs nothing and holds no
/// other channel. Each remedy of docs/how-to/limits.md ends it.
fn waits(cause: impl Fn(&mut World), change: impl Fn(Terms) -> Terms) {
    for has_pass in [true, false] {
        let mut world = bounded();
        set_bound(&mut world, 22_500_000);
        assert_eq!([world.channel(0, 2 * BTC), own_channel(&mut world)], [PAYER, PAYEE]);
        cause(&mut world);
        let (loss, refused) = (world.status().loss, world.agree(PAYEE, &change));
        stopped_by("loss-bound", refused.clone());
        assert_eq!((world.status().refusals["loss-bound"], world.status().loss), (1, loss));
        world.agree(PAYER, |terms| terms.incoming(3, 100_000)).unwrap();
        world.agree(PAYER, |terms| terms.claimed(3)).unwrap();
        match has_pass {
            true => world.pass("loss-bound", refused),
            false => set_bound(&mut world, 2 * BOUND),
        }
        world.agree(PAYEE, &change).unwrap();
        // A force-close needs no room.
        set_bound(&mut world, 1);
        world.publish(PAYEE, OURS, world.channels[PAYEE].signed[OURS as usize].len() - 1).unwrap();
    }
}

fn own_channel(world: &mut World) -> usize {
    let of = world.open(true, true, 2 * BTC, 0);
    world.agree(of, |terms| terms.gives(50_000)).unwrap();
    of
}

fn agree_to_forward(world: &mut World, payment: u8, sat: u64) {
    world.agree(PAYER, |terms| terms.incoming(payment, sat)).unwrap();
    assert!(may_forward(world, [PAYER, PAYEE], payment, sat));
}

fn hold_forward(world: &mut World) {
    let holder = world.channel(BTC, 0);
    agree_to_forward(world, 2, SAT);
    world.agree(holder, |terms| terms.outgoing(2, SAT)).unwrap();
}

fn fill_slots(terms: Terms) -> Terms {
    often(50, |terms| terms.incoming(9, 400))(terms)
}

/// Six full channels of ours follow the market while a large forward is pending.
fn spike(world: &mut World) {
    hold_forward(world);
    for _ in 0..6 {
        let of = own_channel(world);
        world.agree(of, |terms| fill_slots(terms).feerate(SPIKE)).unwrap();
    }
}
