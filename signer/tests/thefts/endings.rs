//! How payments end: receipts, closed channels, and the fees of claims.

use bitcoin::Transaction;

use super::{
    bound::{BOUND, BTC, bounded, often, set_bound, used_sat},
    script::IN,
    world::{THEIRS, World},
};

/// The last height that a lock time can name.
const NEVER: u32 = 499_999_999;

fn next_day(world: &mut World) {
    world.move_clock(24);
    world.ignore_alarms(1);
}

/// All signatures are from the first day. Then the peer ends one payment a day by a close, and burns it by a breach.
#[test]
fn he_settles_payments_on_one_day_and_the_peer_burns_one_on_each_of_the_next() {
    const SAT: u64 = 900_000;
    const LIMIT: u64 = 1_200_000;
    let mut world = bounded();
    set_bound(&mut world, LIMIT);
    let channels = [2u8, 3, 4, 5].map(|payment| (payment, world.channel(0, SAT), world.channel(0, 10_000)));
    for (payment, of, keeper) in channels {
        world.invoice_for(payment, Some(SAT)).unwrap();
        world.agree(keeper, |terms| terms.incoming(payment, 600)).unwrap();
        world.agree(of, often(50, |terms| terms.incoming(1, SAT / 50))).unwrap();
        world.agree(of, often(50, |terms| terms.fails(1))).unwrap();
        world.agree(of, |terms| terms.incoming(payment, SAT)).unwrap();
        world.agree(of, |terms| terms.claimed(payment)).unwrap();
    }
    let shown_sat = world.status().loss.unwrap().closing_cost_sat();
    let mut burnt_sat = 0;
    for (payment, of, keeper) in channels {
        world.publish(keeper, THEIRS, 1).unwrap();
        world.ignore_alarms(6);
        burnt_sat += world.receipt_sat(payment);
        world.publish(of, THEIRS, 1).unwrap();
        world.ignore_alarms(6);
        next_day(&mut world);
    }
    assert!((1..=shown_sat).contains(&burnt_sat), "one day's signatures have burnt {burnt_sat}sat with receipts");
}

/// Each claim pays the defended rate.
#[test]
fn he_has_claims_signed_on_one_day_and_publishes_some_on_each_of_the_next() {
    const LIMIT: u64 = 300_000;
    const FEES_SAT: u64 = 10 * 17_700;
    let mut world = bounded();
    set_bound(&mut world, LIMIT);
    let of = world.channel(0, BTC);
    for payment in 1..=3 {
        world.invoice_for(payment, Some(200_000)).unwrap();
        world.agree(of, often(10, |terms| terms.incoming(payment, 20_000))).unwrap();
    }
    world.publish(of, THEIRS, 3).unwrap();
    world.overpaid_sat = 17_500;
    let claims = [1u8, 2, 3].map(|payment| {
        let signed: Vec<Transaction> = world.signed_claims(of, |it| it == payment).into_iter().flatten().collect();
        (payment, signed)
    });
    let mut burnt_sat = 0;
    for (payment, signed) in claims {
        world.mine(signed);
        world.ignore_alarms(6);
        burnt_sat += if world.receipt_sat(payment) > 0 { FEES_SAT } else { 0 };
        next_day(&mut world);
    }
    assert!(burnt_sat <= LIMIT, "one day's signatures have burnt {burnt_sat}sat with receipts");
}

/// Not a theft. Each deposit is in our balance of the commitment that he publishes, so it needs no claim at all.
#[test]
fn a_customer_who_closes_instead_of_revoking_stops_no_payment() {
    let mut world = bounded();
    for payment in 1..=8 {
        let of = world.channel(0, BTC);
        world.invoice_for(payment, Some(50 * 50_000)).unwrap();
        world.agree(of, often(50, |terms| terms.incoming(payment, 50_000))).unwrap();
        assert!(world.may_claim(payment));
        world.commit(of, THEIRS, often(50, |terms| terms.claimed(payment))).unwrap();
        world.publish(of, THEIRS, 2).unwrap();
        world.ignore_alarms(6);
        assert_eq!(world.receipt_sat(payment), 50 * 50_000);
    }
    world.order_payment(9, 100_000).unwrap();
    let approved = world.approve(9, 100_000, None);
    assert!(approved.is_ok(), "{}sat count: {approved:?}", used_sat(&world));
}

/// Not a theft. The penalty takes the payer's channel, and the payee never comes back.
#[test]
fn a_forward_whose_payer_has_cheated_leaves_the_bound() {
    const SAT: u64 = BOUND * 3 / 10;
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    let idle_sat = used_sat(&world);
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    world.publish(payer, THEIRS, 0).unwrap();
    world.punish(payer).unwrap();
    world.ignore_alarms(IN + 200 - world.height());
    for _ in 0..2 {
        next_day(&mut world);
    }
    assert_eq!(used_sat(&world), idle_sat);
}

/// A deposit of 50,000sat has arrived. A stranger has an HTLC with its hash, and does not answer when we fail it.
fn deposit_beside_a_stray() -> (World, usize) {
    let mut world = bounded();
    let (of, strangers) = (world.channel(0, BTC), world.channel(0, BTC));
    world.invoice_for(1, Some(50_000)).unwrap();
    world.agree(strangers, |terms| terms.incoming(1, 1).until(NEVER)).unwrap();
    world.commit(strangers, THEIRS, |terms| terms.fails(1)).unwrap();
    world.agree(of, |terms| terms.incoming(1, 50_000)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    (world, strangers)
}

#[test]
fn an_htlc_that_has_gone_with_its_channel_keeps_back_no_receipt() {
    let (mut world, strangers) = deposit_beside_a_stray();
    world.publish(strangers, THEIRS, 2).unwrap();
    world.ignore_alarms(6);
    next_day(&mut world);
    assert_eq!(world.receipt_sat(1), 50_000);
}

#[test]
fn an_htlc_in_a_silent_peers_channel_keeps_back_no_receipt() {
    let (mut world, _) = deposit_beside_a_stray();
    world.ignore_alarms(1000);
    next_day(&mut world);
    assert_eq!(world.receipt_sat(1), 50_000);
}
