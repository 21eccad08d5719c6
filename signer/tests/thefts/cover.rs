//! The thief weakens the defence of a forward with HTLCs that the bound has not counted.

use bitcoin::{Amount, TxOut};

use super::{
    bound::{BOUND, BTC, bounded, often, set_bound, used_sat, watch},
    script::{IN, OUT, deposit, stopped_by},
    world::{Claims, OURS, Peers, Spender, THEIRS, World},
};

/// Forwards payment 1, which expires after all others. Returns the payer's channel and the payee's.
pub fn forward(world: &mut World) -> [usize; 2] {
    let (payer, payee) = (world.channel(0, 2 * BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, BTC).until(IN + 200)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, BTC).until(OUT + 200)).unwrap();
    [payer, payee]
}

/// Runs the defence, and counts the watchtower's claims of HTLCs with these amounts.
fn claims<const N: usize>(world: &mut World, amounts: [u64; N]) -> [usize; N] {
    let mut history = vec![];
    world.defend(&Peers { closes: vec![None; world.channels.len()], claims: Claims::Never }, &mut history);
    amounts.map(|sat| history.iter().filter(|line| line.contains(&format!("Deadlines: {sat}sat (payment"))).count())
}

#[test]
fn he_settles_the_cover_in_a_channel_that_the_bound_has_no_room_for() {
    for is_funded in [true, false] {
        let mut world = bounded();
        let [payer, _] = forward(&mut world);
        let weak = world.register(world.next_channel(false, false, 0, BTC)).unwrap();
        world.agree(weak, |terms| terms).unwrap();
        if is_funded {
            world.fund(weak);
        }
        world.agree(weak, |terms| terms.incoming(1, BTC)).unwrap();
        let settled = world.agree(weak, |terms| terms.claimed(1));
        if !is_funded {
            world.fund(weak);
        }
        stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
        stopped_by("loss-bound", settled);
        world.agree(weak, |terms| terms.fails(1)).unwrap();
    }
}

/// The new HTLC would be a stray, which he could then fail for free.
#[test]
fn he_swaps_the_cover_for_an_htlc_that_the_bound_has_no_room_for() {
    for side in [OURS, THEIRS] {
        let mut world = bounded();
        let [payer, _] = forward(&mut world);
        world.agree(payer, |terms| terms.fails(1).incoming(1, BTC).until(IN + 201)).unwrap();
        world.open(false, false, 0, BTC);
        let swapped = world.commit(payer, side, |terms| terms.fails(1).incoming(1, BTC).until(IN + 202));
        stopped_by("payment-covered", swapped);
    }
}

#[test]
fn he_drains_the_reserve_with_htlcs_that_have_the_hash_of_a_forward() {
    let mut world = bounded();
    watch(&world, 1_000_000, 3);
    let ([_, payee], third) = (forward(&mut world), world.channel(0, BTC));
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    world.agree(third, often(10, |terms| terms.incoming(1, 40_000))).unwrap();
    world.publish(third, OURS, 1).unwrap();
    assert_eq!(claims(&mut world, [40_000, BTC]), [0, 1]);
}

#[test]
fn he_drains_a_reserve_that_has_fallen_short() {
    // At the higher rate, the forward needs more than the defence finds in the reserve.
    for (sat_per_vb, other_claims) in [(100, 1), (800, 0)] {
        let mut world = bounded();
        world.rules.defended_fee_rate_sat_per_vb = sat_per_vb;
        world.restart();
        forward(&mut world);
        let third = world.channel(0, BTC);
        world.agree(third, |terms| terms.incoming(2, 40_000)).unwrap();
        world.agree(third, |terms| terms.proving(2)).unwrap();
        world.publish(third, OURS, 2).unwrap();
        assert_eq!(claims(&mut world, [40_000, BTC]), [other_claims, 1]);
    }
}

/// The watchtower may have paid most of them as fees.
#[test]
fn he_covers_a_forward_with_small_htlcs_that_were_claimed_on_the_chain() {
    let mut world = bounded();
    set_bound(&mut world, 1_200_000);
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, often(21, |terms| terms.incoming(1, 30_000))).unwrap();
    world.publish(payer, THEIRS, 1).unwrap();
    // The last one keeps the account open.
    for htlc in &world.unspent_htlcs(payer)[..20] {
        world.spend_htlc(payer, htlc, Spender::Node).unwrap();
    }
    world.ignore_alarms(6);
    let mut forward = || world.agree(payee, |terms| terms.outgoing(1, 300_000));
    forward().unwrap();
    stopped_by("loss-bound", forward());
}

/// A settled forward of 50,000 satoshi whose incoming HTLC is pending, and little room in the bound. Returns its channel.
fn owed(world: &mut World) -> usize {
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    set_bound(world, 700_000);
    payer
}

#[test]
fn he_replaces_the_cover_with_small_strays_that_he_claims_on_the_chain() {
    let mut world = bounded();
    let (payer, third) = (owed(&mut world), world.channel(0, BTC));
    world.agree(third, often(10, |terms| terms.incoming(1, 5_000))).unwrap();
    world.publish(third, THEIRS, 1).unwrap();
    for htlc in &world.unspent_htlcs(third) {
        world.spend_htlc(third, htlc, Spender::Node).unwrap();
    }
    world.ignore_alarms(6);
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
}

/// Only their order tells the outputs apart.
#[test]
fn he_has_the_watchtower_claim_htlcs_that_look_like_the_cover() {
    let mut world = bounded();
    let payer = owed(&mut world);
    for expiry in [IN + 1, IN - 1] {
        world.agree(payer, often(5, |terms| terms.incoming(1, 50_000).until(expiry))).unwrap();
    }
    world.publish(payer, THEIRS, 3).unwrap();
    let cover = world.unspent_htlcs(payer).into_iter().find(|htlc| htlc.cltv_expiry == IN).unwrap();
    assert_eq!(claims(&mut world, [50_000]), [1]);
    let (_, first) = world.defended().next().unwrap();
    assert_eq!(Some(first.input[0].previous_output.vout), cover.transaction_output_index);
}

/// A penalty brings none of this much of a [`burnable`] channel.
pub const BURNT: u64 = 900_000;

/// A peer's unfunded channel. Its revoked commitment 1 has outputs that are not worth a claim.
fn burnable(world: &mut World, sat: u64) -> usize {
    let of = world.register(world.next_channel(false, true, 0, sat)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.update(of, THEIRS, often(50, |terms| terms.incoming(9, BURNT / 50))).unwrap();
    world.update(of, THEIRS, often(50, |terms| terms.fails(9))).unwrap();
    of
}

/// Payments 1 and 2 settle in channels that breach at this depth of their funding. Together they exceed the bound.
/// Returns the channel that keeps their accounts open.
fn burn_payments(world: &mut World, depth: u32) -> usize {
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
    watch(&world, BTC, 3);
    world.agree(payee, |terms| terms.outgoing(1, BURNT)).unwrap();
    stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(2, BURNT)));
}

#[test]
fn he_burns_payments_in_channels_that_close_before_they_count() {
    let mut world = bounded();
    let payee = burn_payments(&mut world, 1);
    stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(1, BURNT)));
    world.agree(payee, |terms| terms.fails(2)).unwrap();
    assert_eq!(world.receipt_sat(2), 0);
}

/// The bound counts no cover of an ordered payment. If that cover spared the order, we would pay twice.
#[test]
fn he_covers_an_ordered_payment_with_money_that_he_burns_and_uses_the_order_again() {
    const SAT: u64 = 3 * BURNT;
    // In the third case, the order has expired for the signer that closes the account.
    let cases = [(1_000_000, false, 0), (1_000_000, true, 0), (1_000_000, true, 1), (BOUND, false, 0)];
    let paid_again = cases.map(|(bound_sat, keeps_open, skew)| {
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
        world.agree(payee, |terms| terms.outgoing(1, SAT))
    });
    assert_eq!(
        paid_again.each_ref().map(Result::is_ok),
        [false, false, false, true],
        "only the large bound holds the cover"
    );
    paid_again.into_iter().take(3).for_each(|result| stopped_by("payment-covered", result));
}

/// A penalty excuses expired cover, but the risk of a closed channel leaves out HTLCs that expired months ago.
#[test]
fn he_swaps_the_cover_for_an_ancient_htlc_that_he_has_burnt() {
    let mut world = World::new(Some(0));
    set_bound(&mut world, BOUND);
    watch(&world, BTC, 3);
    world.ignore_alarms(7_200);
    let (payer, payee, tip) = (world.channel(0, BTC), world.channel(BTC, 0), world.height());
    for (payment, expiry, is_counted) in [(1, tip, true), (2, 100, false)] {
        let weak = burnable(&mut world, BURNT);
        world.fund(weak);
        world.agree(weak, |terms| terms.incoming(payment, BURNT).until(expiry)).unwrap();
        world.publish(weak, THEIRS, 1).unwrap();
        world.ignore_alarms(6);
        let before_sat = used_sat(&world);
        world.agree(payer, |terms| terms.incoming(payment, BURNT).until(tip + 548)).unwrap();
        world.agree(payee, |terms| terms.outgoing(payment, BURNT).until(tip + 500)).unwrap();
        assert_eq!(used_sat(&world) - before_sat > BURNT / 2, is_counted);
        assert_eq!(world.agree(payer, |terms| terms.fails(payment)).is_ok(), is_counted);
    }
}

/// Forwards these payments. Returns the payer's channel, and one in which the bound has room for one of them only.
pub fn forward_two(world: &mut World, payments: [u8; 2]) -> [usize; 2] {
    let (payer, payee, weak) = (world.channel(0, BTC), world.channel(BTC, 0), burnable(world, 2 * BURNT));
    world.fund(weak);
    for payment in payments {
        world.agree(payer, |terms| terms.incoming(payment, BURNT)).unwrap();
        world.agree(payee, |terms| terms.outgoing(payment, BURNT)).unwrap();
    }
    [payer, weak]
}

#[test]
fn he_settles_a_stray_in_place_of_cover_that_stays_pending() {
    for expiry in [IN, IN + 1] {
        let mut world = bounded();
        let [payer, weak] = forward_two(&mut world, [1, 1]);
        world.agree(weak, |terms| terms.incoming(1, BURNT)).unwrap();
        set_bound(&mut world, 1_300_000);
        world.agree(weak, |terms| terms.incoming(1, BURNT).until(expiry)).unwrap();
        let settled = world.agree(weak, |mut terms| {
            terms.htlcs.reverse();
            terms.claimed(1)
        });
        world.agree(payer, |terms| terms.fails(1)).unwrap();
        stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
        assert_eq!(settled.is_ok(), expiry == IN, "an honest node settles one of two equal HTLCs");
    }
}

/// The bound counts the larger of the two balances, which has only one of the payments.
#[test]
fn he_settles_different_cover_on_each_side_and_then_adds_the_rest() {
    // The lower bound makes them strays.
    for bound_sat in [BOUND, 1_300_000] {
        let mut world = bounded();
        let [_, weak] = forward_two(&mut world, [1, 2]);
        set_bound(&mut world, bound_sat);
        let settle = |world: &mut World, side, payment| {
            world.update(weak, side, |terms| terms.incoming(payment, BURNT))?;
            world.update(weak, side, |terms| terms.claimed(payment))
        };
        settle(&mut world, OURS, 1).unwrap();
        settle(&mut world, THEIRS, 2).unwrap();
        set_bound(&mut world, 1_300_000);
        stopped_by("loss-bound", settle(&mut world, THEIRS, 1));
    }
}

/// At the defended rate, it costs 6,800 satoshi to spend a coin, so these are worth nothing.
#[test]
fn he_splits_the_wallet_into_small_coins() {
    let world = bounded();
    let split = |id, count: usize| {
        let coin = TxOut { value: Amount::from_sat(6_000), script_pubkey: world.keys.destination_script() };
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
