//! The thief raises the risk by a step that adds no outgoing HTLC, or lets time raise it.

use super::{
    bound::{BOUND, BTC, bounded, often, set_bound, used_sat, watch},
    cover::{BURNT, forward, forward_two},
    script::{OUT, stopped_by},
    world::{OURS, THEIRS, World},
};

/// Enough for one forward, and for no third channel.
const RESERVE_SAT: u64 = 1_000_000;

/// The close costs less than before, but the reserve has to pay more of it.
#[test]
fn he_trades_the_fee_rate_of_a_commitment_for_more_htlcs() {
    let mut world = bounded();
    watch(&world, RESERVE_SAT, 3);
    let (payer, payee) = (world.channel(0, BTC), world.open(true, true, 2 * BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, BTC)).unwrap();
    world.agree(payee, |terms| terms.gives(100_000).outgoing(1, BTC)).unwrap();
    world.update(payee, THEIRS, often(50, |terms| terms.incoming(9, 400).feerate(250_000))).unwrap();
    world.update(payee, THEIRS, |terms| terms.feerate(253)).unwrap();
    let fill = often(150, |terms| terms.incoming(9, 400));
    let filled = world.commit(payee, THEIRS, &fill);
    assert_bound_holds(&world);
    stopped_by("loss-bound", filled);
    watch(&world, BTC, 3);
    world.commit(payee, THEIRS, &fill).unwrap();
}

/// A penalty brings enough for either payment, but not for both.
#[test]
fn he_offers_different_cover_on_each_side_and_then_joins_it() {
    let mut world = bounded();
    let [payer, weak] = forward_two(&mut world, [1, 2]);
    set_bound(&mut world, 1_700_000);
    for (side, payment) in [(OURS, 1), (THEIRS, 2), (OURS, 2), (THEIRS, 1)] {
        world.update(weak, side, |terms| terms.incoming(payment, BURNT)).unwrap();
    }
    world.agree(payer, |terms| terms.fails(1)).unwrap();
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(2)));
    world.agree(weak, |terms| terms.fails(2)).unwrap();
}

/// The ledger forgets at midnight that the allowance has paid. The watchtower then spends the reserve on the decoys.
#[test]
fn he_lets_a_payment_from_the_allowance_become_a_forward() {
    let mut world = bounded();
    let of = world.channel(BTC, BTC);
    add_decoys_and_forward(&mut world, of);
    let paid = world.agree(of, |terms| terms.outgoing(2, 1_000));
    wait_hours(&mut world, 24);
    world.agree(of, |terms| terms).unwrap();
    assert_bound_holds(&world);
    stopped_by("loss-bound", paid);
}

#[test]
fn he_keeps_an_approved_payment_open_until_it_becomes_a_forward() {
    let mut world = bounded();
    let of = world.channel(BTC, BTC);
    world.approve(2, 1_000, None).unwrap();
    world.agree(of, |terms| terms.outgoing(2, 1_000)).unwrap();
    add_decoys_and_forward(&mut world, of);
    (0..7).for_each(|_| wait_hours(&mut world, 10 * 24));
    assert_bound_holds(&world);
}

#[test]
fn he_hides_a_forward_behind_a_reservation_that_expires_before_the_next_block() {
    let mut world = bounded();
    let [of, payer, payee] = [(); 3].map(|()| world.channel(BTC, BTC));
    world.approve(2, 1, None).unwrap();
    world.agree(of, |terms| terms.incoming(2, 1_000)).unwrap();
    world.agree(of, |terms| terms.claimed(2).outgoing(2, 1_000)).unwrap();
    wait_hours(&mut world, 23);
    world.approve(2, 1_000, None).unwrap();
    world.agree(of, often(10, |terms| terms.incoming(2, 40_000))).unwrap();
    world.agree(payer, |terms| terms.incoming(1, BTC)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, BTC)).unwrap();
    wait_hours(&mut world, 1);
    assert_bound_holds(&world);
}

/// The allowance gets its loan back, although the watchtower's fees can take all that has come in.
#[test]
fn he_returns_a_rebalance_in_small_parts_on_the_chain() {
    const SAT: u64 = 300_000;
    let mut world = bounded();
    let (from, to) = (world.channel(BTC, 0), world.channel(0, BTC));
    world.invoice(1).unwrap();
    world.order_payment(1, SAT).unwrap();
    world.approve(1, SAT, None).unwrap();
    world.agree(from, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(to, often(10, |terms| terms.incoming(1, SAT / 10))).unwrap();
    world.agree(from, |terms| terms.claimed(1)).unwrap();
    world.publish(to, THEIRS, 1).unwrap();
    world.mine(world.signed_claims(to, |_| true).into_iter().map(Result::unwrap).collect());
    world.ignore_alarms(6);
    let status = world.status();
    let lost_sat = status.loss.unwrap().lost_today_sat;
    assert_eq!(status.spent_today_sat, 0);
    assert!(lost_sat >= SAT, "only {lost_sat}sat count");
}

/// The decoys have the hash of payment 2, and expire too early to cover it. The forward relies on the reserve.
fn add_decoys_and_forward(world: &mut World, of: usize) {
    watch(world, RESERVE_SAT, 3);
    world.agree(of, often(10, |terms| terms.incoming(2, 40_000).until(OUT))).unwrap();
    forward(world);
}

fn wait_hours(world: &mut World, hours: i64) {
    world.move_clock(hours);
    watch(world, RESERVE_SAT, 3);
    world.ignore_alarms(1);
}

#[track_caller]
fn assert_bound_holds(world: &World) {
    assert!(used_sat(world) <= BOUND, "{}sat are at risk", used_sat(world));
}
