//! Nobody has hijacked anything. Strangers, customers and busy days try to stop the operator through the limits.

use std::time::Duration;

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::{Secp256k1, SecretKey},
};
use holdfast_proto::{error::Error, signer::v1};
use lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret};

use super::{
    bound::{BOUND, BTC, as_installed, may_forward, often, replica, set_bound, used_sat, with_many_places},
    quorum::Treasury,
    script::{PENDING, hash_of, stopped_by},
    world::{OURS, THEIRS, World},
};

fn pay(world: &mut World, payment: u8, sat: u64) -> Result<(), Error> {
    world.order_payment(payment, sat)?;
    world.approve(payment, sat, None)
}

/// Returns the amount on its receipt.
fn deposit(world: &mut World, of: usize, payment: u8, sat: u64) -> u64 {
    world.invoice_for(payment, Some(sat)).unwrap();
    world.agree(of, |terms| terms.incoming(payment, sat)).unwrap();
    let may_claim = world.may_claim(payment);
    world.agree(of, |terms| if may_claim { terms.claimed(payment) } else { terms.fails(payment) }).unwrap();
    world.receipt_sat(payment)
}

fn limit(world: &World, name: &str) -> (u64, u64) {
    let found = world.status().limits.into_iter().find(|limit| limit.name == name).unwrap();
    (found.used_sat, found.limit_sat)
}

#[test]
fn p9_channels_in_which_we_own_nothing_take_no_room() {
    for anchors in [true, false] {
        let mut world = with_many_places();
        let of = world.channel(BTC, BTC);
        for _ in 0..7 {
            let strangers = world.open(false, anchors, 0, BOUND / 7);
            world.agree(strangers, often(22, |terms| terms.incoming(9, 20_000))).unwrap();
        }
        assert_eq!(used_sat(&world), 0);
        pay(&mut world, 1, BTC).unwrap();
        assert_eq!(deposit(&mut world, of, 2, BTC / 2), BTC / 2);
    }
}

#[test]
fn p9_held_forwards_stop_at_their_share_and_leave_room_for_a_hundred_payments() {
    let mut world = as_installed();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, BTC));
    let announced_sat = world.status().loss.unwrap().max_forward_sat();
    let amounts = [16_800_000, announced_sat, 6_400_001, 6_000_000, 500_000, 400_000];
    let agreed = (1..).zip(amounts).map(|(payment, sat)| {
        world.agree(payer, |terms| terms.incoming(payment, sat)).unwrap();
        let is_agreed = may_forward(&world, [payer, payee], payment, sat);
        world.agree(payee, often(is_agreed.into(), |terms| terms.outgoing(payment, sat))).unwrap();
        is_agreed
    });
    assert_eq!(agreed.collect::<Vec<_>>(), [false, true, false, true, false, true]);
    assert_eq!(limit(&world, "forwards"), (11_500_000, 11_500_000));
    world.approve(99, 1_250_000, None).unwrap();
    for payment in 100..200 {
        pay(&mut world, payment, 50_000).unwrap();
    }
    assert_eq!(deposit(&mut world, payee, 9, BTC / 2), BTC / 2);
}

/// Meanwhile, strangers hold all the forwards that they can.
#[test]
fn p9_withdrawals_that_their_payees_hold_take_no_room_even_when_their_channels_close() {
    for side in [OURS, THEIRS] {
        let mut world = with_many_places();
        let (payer, payee) = (world.channel(0, BTC), world.channel(2 * BTC, 0));
        for (payment, sat) in [(1, 5_000_000), (2, 1_200_000)] {
            world.agree(payer, |terms| terms.incoming(payment, sat)).unwrap();
            assert!(may_forward(&world, [payer, payee], payment, sat));
            world.agree(payee, |terms| terms.outgoing(payment, sat)).unwrap();
        }
        let before_sat = used_sat(&world);
        let slow = [(); 6].map(|()| world.channel(BTC, 0));
        for (payment, of) in (10..).zip(slow) {
            pay(&mut world, payment, 50 * 60_000).unwrap();
            world.agree(of, often(50, |terms| terms.outgoing(payment, 60_000))).unwrap();
        }
        assert_eq!(used_sat(&world), before_sat);
        slow.into_iter().for_each(|of| world.publish(of, side, 1).unwrap());
        world.ignore_alarms(6);
        assert_eq!(used_sat(&world), before_sat);
        pay(&mut world, 20, BTC).unwrap();
        world.agree(payee, |terms| terms.outgoing(20, BTC)).unwrap();
        assert_eq!(deposit(&mut world, payer, 21, BTC / 2), BTC / 2);
    }
}

#[test]
fn a_payment_is_told_to_wait_only_if_the_end_of_others_makes_room() {
    let mut world = World::new(Some(BTC));
    set_bound(&mut world, 500_000);
    let of = world.channel(BTC, BTC);
    for payment in [1, 2] {
        world.approve(payment, 220_000, None).unwrap();
        world.agree(of, |terms| terms.outgoing(payment, 220_000)).unwrap();
    }
    stopped_by("no-room", world.approve(3, 100_000, None));
    assert!(world.status().refusals.is_empty(), "it pages nobody");
    pay(&mut world, 5, 100_000).unwrap();
    world.agree(of, |terms| terms.fails(1)).unwrap();
    world.release(1).unwrap();
    world.approve(3, 100_000, None).unwrap();
    world.agree(of, |terms| terms.claimed(2)).unwrap();
    stopped_by("loss-bound", world.approve(4, 300_000, None));
}

/// The payer never takes the HTLC back, and it is not worth our claim.
#[test]
fn p9_an_htlc_in_a_closed_channel_keeps_back_no_receipt() {
    for (asked_sat, left_sat, is_due) in
        [(Some(50_000), 600, true), (Some(50_000), 9_000, true), (None, 600, true), (None, 9_000, false)]
    {
        let mut world = as_installed();
        let (open, closed, payee) = (world.channel(0, BTC), world.channel(0, BTC), world.channel(BTC, 0));
        world.invoice_for(1, asked_sat).unwrap();
        world.agree(closed, |terms| terms.incoming(1, left_sat)).unwrap();
        world.publish(closed, THEIRS, 1).unwrap();
        world.ignore_alarms(6);
        world.move_clock(48);
        world.ignore_alarms(1);
        world.agree(open, |terms| terms.incoming(1, 50_000)).unwrap();
        world.agree(open, |terms| terms.claimed(1)).unwrap();
        assert_eq!(world.receipt_sat(1), if is_due { 50_000 } else { 0 }, "{asked_sat:?}, {left_sat}");
        world.ignore_alarms(super::script::IN + 7 - world.height());
        assert_eq!(world.receipt_sat(1), 50_000);
        // The money is booked, so it covers nothing, even when the invoice is forgotten.
        world.move_clock(30 * 24);
        let expiry = world.height() + 100;
        world.agree(payee, |terms| terms.outgoing(1, 50_000).until(expiry)).unwrap();
        assert_eq!(world.status().spent_today_sat, 50_000);
    }
}

#[test]
fn an_internal_payment_gets_a_receipt_only_for_an_order() {
    let mut world = as_installed();
    let settle = |world: &World, payment, sat: u64| {
        let payment = v1::Payment { payment_hash: hash_of(payment), amount_msat: sat * 1000 };
        let what = Some(v1::approve_request::What::Internal(payment));
        world.signer().approve(&replica(), v1::ApproveRequest { term: 1, what, ..Default::default() }).map(drop)
    };
    // The replica can get an invoice signed for any hash, so the order for a withdrawal proves nothing.
    world.invoice_for(1, Some(BTC)).unwrap();
    world.order_payment(1, BTC).unwrap();
    stopped_by("order", settle(&world, 1, BTC));
    let what = Some(v1::order::What::Payment(v1::Payment { payment_hash: hash_of(1), amount_msat: BTC * 1000 }));
    for _ in 0..2 {
        world.move_clock(1);
        world
            .show_order(world.signed_terms(v1::Order { what: what.clone(), internal: true, ..Default::default() }))
            .unwrap();
    }
    stopped_by("order", settle(&world, 1, 2 * BTC));
    stopped_by("order", settle(&world, 2, BTC));
    assert_eq!(world.receipt_sat(1), 0);
    (0..2).for_each(|_| settle(&world, 1, BTC).unwrap());
    stopped_by("order", settle(&world, 1, 2 * BTC));
    assert_eq!(world.receipt_sat(1), BTC);
}

#[test]
fn fees_that_the_allowance_pays_count_once() {
    let mut world = as_installed();
    world.rules.onchain_daily_fee_sat = 1_000;
    world.restart();
    world.sweep_with_fee(50_000).unwrap();
    assert_eq!(world.status().loss.unwrap().lost_today_sat, 50_000);
    assert_eq!(
        [limit(&world, "onchain-fees"), limit(&world, "daily-allowance")],
        [(50_000, 1_000), (49_000, BOUND / 20)]
    );
}

#[test]
fn the_status_and_the_metrics_have_the_use_of_an_operators_cap() {
    let mut world = as_installed();
    world.daily_orders_sat = Some(5_000);
    world.restart();
    world.order_payment(1, 4_000).unwrap();
    world.approve(1, 4_000, None).unwrap();
    assert_eq!(limit(&world, "orders-by:one"), (4_000, 5_000));
    let text = world.signer().metrics_text(std::time::SystemTime::now());
    for line in [r#"limit_sat{limit="orders-by:one"} 5000"#, r#"limit_used_sat{limit="orders-by:one"} 4000"#] {
        assert!(text.contains(&format!("holdfast_signer_{line}\n")), "{text}");
    }
}

/// 10 BTC in a hundred channels, half of them ours, whose commitments pay the most that the node allows itself.
#[test]
fn a_hundred_channels_leave_room_for_payments_and_receipts() {
    let mut world = with_many_places();
    let channels: Vec<_> = [(true, 0), (false, BTC / 10)]
        .repeat(50)
        .into_iter()
        .map(|(is_ours, theirs_sat)| world.open(is_ours, true, BTC / 10, theirs_sat))
        .collect();
    for of in channels.iter().step_by(2) {
        world.agree(*of, |terms| terms.feerate(10_000)).unwrap();
    }
    assert!(used_sat(&world) < BOUND / 5, "{}", used_sat(&world));
    for payment in 100..200 {
        pay(&mut world, payment, 100_000).unwrap();
    }
    assert_eq!(deposit(&mut world, channels[1], 1, BTC / 20), BTC / 20);
}

/// The payment has no amount to reach, and the HTLC expires after more than 15 days.
#[test]
fn p9_a_leftover_does_not_outlast_the_note_of_a_receipt() {
    let mut world = as_installed();
    let (open, closed) = (world.channel(0, BTC), world.channel(0, BTC));
    let expiry = world.height() + 2400;
    world.agree(closed, |terms| terms.incoming(1, 1_000).until(expiry)).unwrap();
    world.publish(closed, THEIRS, 1).unwrap();
    world.ignore_alarms(6);
    world.agree(open, |terms| terms.incoming(1, 50_000)).unwrap();
    world.agree(open, |terms| terms.claimed(1)).unwrap();
    let mut most_sat = world.receipt_sat(1);
    for _ in 0..18 {
        world.move_clock(24);
        world.ignore_alarms(144);
        most_sat = most_sat.max(world.receipt_sat(1));
    }
    assert_eq!(most_sat, 50_000, "there was no day with a receipt");
}

#[test]
fn nobody_is_asked_to_approve_an_invoice_that_expires_during_the_delay() {
    let treasury = Treasury::new(2 * 3600);
    let show = |sat: u64, hours: u64| {
        let invoice = InvoiceBuilder::new(Currency::Regtest)
            .description("tea".into())
            .payment_hash(sha256::Hash::from_slice(&hash_of(1)).unwrap())
            .payment_secret(PaymentSecret([2; 32]))
            .duration_since_epoch(Duration::from_millis(treasury.world.now_ms()))
            .expiry_time(Duration::from_secs(hours * 3600))
            .min_final_cltv_expiry_delta(144)
            .build_signed(|hash| {
                Secp256k1::new().sign_ecdsa_recoverable(hash, &SecretKey::from_slice(&[3; 32]).unwrap())
            });
        let what = Some(v1::order::What::Payment(v1::Payment { payment_hash: hash_of(1), amount_msat: sat * 1000 }));
        treasury.show(
            &treasury.order("alice", v1::Order { what, invoice: invoice.unwrap().to_string(), ..Default::default() }),
        )
    };
    stopped_by("quorum", show(BTC, 1));
    assert_eq!(treasury.waiting().len(), 0);
    stopped_by(PENDING, show(BTC, 3));
    // A tier admits this much without a delay.
    stopped_by(PENDING, show(50_000, 1));
}
