//! The thief weakens the cover of a forward, so that the bound lets go of money that he can still take.

use bitcoin::{Amount, TxOut};

use super::{
    bound::{BOUND, BTC, bounded, often, set_bound, used_sat},
    script::{deposit, stopped_by},
    world::{OURS, Spender, THEIRS, World},
};

/// A settled forward of this amount whose incoming HTLC is pending. Returns the payer's channel.
fn owed(world: &mut World, sat: u64) -> usize {
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, sat)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, sat)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    payer
}

#[test]
fn he_settles_the_cover_beyond_the_repayments_of_the_day() {
    const SAT: u64 = BOUND * 2 / 3;
    for is_funded in [true, false] {
        let mut world = bounded();
        world.rules.daily_repayments_sat = Some(0);
        world.restart();
        let payer = owed(&mut world, SAT);
        let weak = world.register(world.next_channel(false, true, 0, SAT + 10_000)).unwrap();
        world.agree(weak, |terms| terms).unwrap();
        if is_funded {
            world.fund(weak);
        }
        world.agree(weak, |terms| terms.incoming(1, SAT)).unwrap();
        world.agree(weak, |terms| terms.claimed(1)).unwrap();
        if !is_funded {
            stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
            world.fund(weak);
        }
        world.agree(payer, |terms| terms.fails(1)).unwrap();
        assert!(used_sat(&world) >= SAT);
        world.publish(weak, THEIRS, 2).unwrap();
        world.ignore_alarms(10);
        assert!(used_sat(&world) >= SAT);
    }
}

/// Not a theft. Anybody can keep a payment's account open for weeks with one satoshi.
#[test]
fn a_forward_leaves_the_bound_once_its_money_has_come_in() {
    const SAT: u64 = BOUND * 2 / 3;
    let mut world = bounded();
    let (payer, third) = (owed(&mut world, SAT), world.channel(0, BTC));
    world.agree(third, |terms| terms.incoming(1, 1_000)).unwrap();
    world.update(payer, THEIRS, |terms| terms.claimed(1)).unwrap();
    world.ignore_alarms(1);
    assert!(used_sat(&world) >= SAT, "our own commitment still has the HTLC");
    world.update(payer, OURS, |terms| terms.claimed(1)).unwrap();
    for (of, number) in [(third, 1), (payer, 2)] {
        world.publish(of, THEIRS, number).unwrap();
        for _ in 0..2 {
            world.ignore_alarms(6);
            assert!(used_sat(&world) < BOUND / 20, "{}", used_sat(&world));
            world.move_clock(24);
        }
    }
}

/// The watchtower may have paid most of them as fees.
#[test]
fn he_covers_a_forward_with_small_htlcs_that_were_claimed_on_the_chain() {
    let mut world = bounded();
    set_bound(&mut world, 630_000);
    let (payer, payee, keeper) = (world.channel(0, BTC), world.channel(BTC, 0), world.channel(0, BTC));
    world.agree(payer, often(20, |terms| terms.incoming(1, 30_000))).unwrap();
    // This keeps the account open.
    world.agree(keeper, |terms| terms.incoming(1, 1_000)).unwrap();
    world.publish(payer, THEIRS, 1).unwrap();
    for htlc in &world.unspent_htlcs(payer) {
        world.spend_htlc(payer, htlc, Spender::Node).unwrap();
    }
    world.ignore_alarms(6);
    let mut forward = || world.agree(payee, |terms| terms.outgoing(1, 300_000));
    forward().unwrap();
    stopped_by("payment-covered", forward());
}

/// The fee of each claim takes most of its HTLC.
#[test]
fn he_replaces_the_cover_with_small_htlcs_that_he_claims_on_the_chain() {
    let mut world = bounded();
    let (payer, third) = (owed(&mut world, 50_000), world.channel(0, BTC));
    world.agree(third, often(10, |terms| terms.incoming(1, 5_000))).unwrap();
    world.publish(third, THEIRS, 1).unwrap();
    world.overpaid_sat = 3_800;
    for htlc in &world.unspent_htlcs(third) {
        world.spend_htlc(third, htlc, Spender::Node).unwrap();
    }
    world.ignore_alarms(6);
    world.agree(payer, |terms| terms.fails(1)).unwrap();
    assert_eq!(world.status().loss.unwrap().lost_today_sat, 10 * 4_000);
}

/// A penalty brings none of this much of a [`burnable`] channel.
const BURNT: u64 = 900_000;

/// A peer's unfunded channel. Its revoked commitment 1 has outputs that are not worth a claim.
fn burnable(world: &mut World, sat: u64) -> usize {
    let of = world.register(world.next_channel(false, true, 0, sat)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.update(of, THEIRS, often(50, |terms| terms.incoming(9, BURNT / 50))).unwrap();
    world.update(of, THEIRS, often(50, |terms| terms.fails(9))).unwrap();
    of
}

/// Payments 1 and 2 settle in channels that breach at this depth of their funding. Together they exceed the bound and
/// the repayments.
/// Returns the channel that keeps their accounts open.
fn burn_payments(world: &mut World, depth: u32) -> usize {
    world.rules.daily_repayments_sat = Some(100_000);
    set_bound(world, 1_500_000);
    let open = world.channel(BTC, BTC);
    for payment in [1, 2] {
        let of = burnable(world, BURNT);
        world.agree(open, |terms| terms.incoming(payment, 1)).unwrap();
        world.agree(of, |terms| terms.incoming(payment, BURNT)).unwrap();
        world.agree(of, |terms| terms.claimed(payment)).unwrap();
        world.mine(vec![world.channels[of].channel.funding.clone()]);
        (1..depth).for_each(|_| world.ignore_alarms(1));
        world.publish(of, THEIRS, 1).unwrap();
    }
    world.ignore_alarms(10);
    open
}

#[test]
fn he_forwards_payments_the_day_after_he_has_burnt_them() {
    let mut world = bounded();
    let payee = burn_payments(&mut world, 3);
    world.move_clock(24);
    world.ignore_alarms(1);
    world.agree(payee, |terms| terms.outgoing(1, BURNT)).unwrap();
    stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(2, BURNT)));
}

#[test]
fn he_burns_payments_in_channels_that_close_before_they_count() {
    let mut world = bounded();
    let payee = burn_payments(&mut world, 1);
    world.agree(payee, |terms| terms.outgoing(1, BURNT)).unwrap();
    stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(2, BURNT)));
    world.agree(payee, |terms| terms.fails(2)).unwrap();
    assert_eq!(world.receipt_sat(1), 0);
}

/// If that cover spared the order, we would pay twice.
#[test]
fn he_covers_an_ordered_payment_with_money_that_he_burns_and_uses_the_order_again() {
    const SAT: u64 = 3 * BURNT;
    // In the third case, the order has expired for the signer that closes the account.
    let cases = [(1_000_000, false, 0), (1_000_000, true, 0), (1_000_000, true, 1), (BOUND, false, 0)];
    for (bound_sat, keeps_open, skew) in cases {
        let mut world = bounded();
        set_bound(&mut world, bound_sat);
        let payee = world.channel(BTC, 0);
        world.order_payment(1, SAT).unwrap();
        world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
        for _ in 0..3 {
            let weak = burnable(&mut world, BURNT);
            world.fund(weak);
            world.agree(weak, |terms| terms.incoming(1, BURNT)).unwrap();
            world.agree(weak, |terms| terms.claimed(1)).unwrap();
            world.publish(weak, THEIRS, 1).unwrap();
        }
        if !keeps_open {
            world.agree(payee, |terms| terms.claimed(1)).unwrap();
        }
        world.move_clock(24 + skew);
        world.ignore_alarms(1);
        if keeps_open {
            world.agree(payee, |terms| terms.claimed(1)).unwrap();
        }
        world.move_clock(-skew);
        stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(1, SAT)));
    }
}

/// A penalty excuses cover that has expired lately, but the forward counts all the same.
#[test]
fn he_swaps_the_cover_for_an_ancient_htlc_that_he_has_burnt() {
    let mut world = World::new(Some(0));
    set_bound(&mut world, BOUND);
    world.ignore_alarms(7_200);
    let (payer, payee, tip) = (world.channel(0, BTC), world.channel(BTC, 0), world.height());
    for (payment, expiry, is_excused) in [(1, tip, true), (2, 100, false)] {
        let weak = burnable(&mut world, BURNT);
        world.fund(weak);
        world.agree(weak, |terms| terms.incoming(payment, BURNT).until(expiry)).unwrap();
        world.publish(weak, THEIRS, 1).unwrap();
        world.ignore_alarms(6);
        let before_sat = used_sat(&world);
        world.agree(payer, |terms| terms.incoming(payment, BURNT).until(tip + 548)).unwrap();
        world.agree(payee, |terms| terms.outgoing(payment, BURNT).until(tip + 500)).unwrap();
        assert_eq!(world.agree(payer, |terms| terms.fails(payment)).is_ok(), is_excused);
        world.agree(payee, |terms| terms.claimed(payment)).unwrap();
        world.ignore_alarms(1);
        assert!(used_sat(&world) - before_sat >= BURNT);
    }
}

/// The channel's risk has the larger of its two balances, which has only one of the payments.
#[test]
fn he_settles_different_cover_on_each_side_and_then_adds_the_rest() {
    let mut world = bounded();
    let (payer, payee, weak) = (world.channel(0, BTC), world.channel(BTC, 0), burnable(&mut world, 2 * BURNT));
    world.fund(weak);
    for payment in [1, 2] {
        world.agree(payer, |terms| terms.incoming(payment, BURNT)).unwrap();
        world.agree(payee, |terms| terms.outgoing(payment, BURNT)).unwrap();
        world.agree(payee, |terms| terms.claimed(payment)).unwrap();
    }
    // A penalty brings the rest of the two payments.
    for (side, payment) in [(OURS, 1), (THEIRS, 2), (THEIRS, 1), (OURS, 2)] {
        world.update(weak, side, |terms| terms.incoming(payment, BURNT)).unwrap();
        world.update(weak, side, |terms| terms.claimed(payment)).unwrap();
        world.ignore_alarms(1);
        assert!(used_sat(&world) >= BURNT);
    }
    world.agree(payer, |terms| terms.fails(1).fails(2)).unwrap();
    assert!(used_sat(&world) >= BURNT);
}

/// At the defended rate, it costs 6,800 satoshi to spend a coin, so these are worth nothing.
#[test]
fn he_splits_the_wallet_into_small_coins() {
    let world = bounded();
    let split = |id, count: usize| {
        let coin = TxOut { value: Amount::from_sat(6_000), script_pubkey: world.keys.wallet().first_change_script() };
        world.signed_spend(&deposit(&world.keys, id, count as u64 * 6_000 + 10_000), vec![coin; count])
    };
    stopped_by("onchain-fee", split(1, 3_000));
    // Only one transaction can spend the deposit.
    for _ in 0..2 {
        split(2, 100).unwrap();
        assert_eq!(world.status().loss.unwrap().lost_today_sat, 10_000 + 100 * 6_000 - 6_800);
    }
}

#[test]
fn he_sweeps_a_closed_channel_into_small_coins() {
    let world = bounded();
    stopped_by("onchain-fee", world.sweep_in_parts(3_000, 6_000));
    world.sweep_in_parts(1, 18_000_000).unwrap();
    assert_eq!(world.status().loss.unwrap().lost_today_sat, 0);
}
