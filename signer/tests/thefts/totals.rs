//! A customer's payments fail, which must not use up the gateway's day. A thief with the gateway and the replica says
//! that payments have failed, which must not get them more than that day.

use holdfast_orders::terms;
use holdfast_proto::{
    Message,
    error::Error,
    signer::v1::{self, approve_request, order::What},
};

use super::{
    bound::{BTC, replica, set_bound},
    channel::Htlc,
    quorum::{Treasury, operator, payout},
    script::{IN, OUT, PENDING, hash_of, stopped_by},
    world::{FEE_LIMIT_SAT, PayeesInvoice, World},
};

/// The operator may order 1 BTC a day, and there is no allowance.
pub fn capped() -> (World, usize) {
    let mut world = World::new(Some(0));
    world.daily_orders_sat = Some(BTC);
    set_bound(&mut world, BTC);
    let of = world.channel(10 * BTC, BTC);
    (world, of)
}

fn fail(world: &mut World, of: usize, payment: u8, sat: u64) {
    world.approve(payment, sat, None).unwrap();
    world.agree(of, |terms| terms.outgoing(payment, sat)).unwrap();
    world.agree(of, |terms| terms.fails(payment)).unwrap();
    world.release(payment).unwrap();
}

pub fn pay(world: &mut World, of: usize, payment: u8, sat: u64) -> Result<(), Error> {
    world.agree(of, |terms| terms.outgoing(payment, sat))?;
    world.agree(of, |terms| terms.claimed(payment))?;
    world.release(payment)
}

/// Revokes or readmits the operator who signs the orders.
pub fn set_revoked(world: &World, revoked: bool) {
    let request = v1::SetRevokedRequest { identity: operator("one").to_string(), revoked };
    world.signer().set_revoked(&operator("security"), request).unwrap();
}

#[track_caller]
pub fn assert_left(world: &mut World, sat: u64) {
    stopped_by("order", world.order_payment(100, sat + 1));
    world.order_payment(100, sat).unwrap();
    // This uses up the rest of the day.
    world.approve(100, sat, None).unwrap();
}

#[test]
fn a_refusal_by_the_cap_has_grouped_digits_and_names_the_file_to_edit() {
    let (mut world, _) = capped();
    let Err(Error::Refused { why, .. }) = world.order_payment(1, BTC + 1) else { panic!("it was not refused") };
    assert!(why.contains("100_000_000sat more today") && why.contains("`daily_orders_sat` in machines.toml"), "{why}");
}

#[test]
fn failed_payments_leave_the_whole_cap() {
    let (mut world, of) = capped();
    for payment in [1; 11].into_iter().chain(2..=12) {
        world.order_payment(payment, BTC / 10).unwrap();
        fail(&mut world, of, payment, BTC / 10);
    }
    world.restart();
    assert_left(&mut world, BTC);
}

#[test]
fn a_repeated_order_counts_once_even_if_no_failure_is_reported() {
    let (mut world, _) = capped();
    for sat in [BTC / 10; 11].into_iter().chain([BTC / 5]) {
        world.order_payment(1, sat).unwrap();
        world.approve(1, sat, None).unwrap();
    }
    assert_left(&mut world, BTC * 8 / 10);
}

#[test]
fn failed_opens_rebalances_and_withdrawals_leave_the_whole_cap() {
    let (mut world, _) = capped();
    for payment in 1..=3 {
        world.show_order(world.signed_terms(terms::open(BTC, BTC / 2 * 1000, Some(300.0)))).unwrap();
        world.show_order(world.signed_terms(terms::once(&payment.to_string(), payout(BTC / 2)))).unwrap();
        world.invoice(payment).unwrap();
        world.order_payment(payment, BTC / 2).unwrap();
    }
    assert_left(&mut world, BTC);
}

#[test]
fn a_failed_payment_to_an_offer_leaves_the_whole_cap() {
    let (mut world, _) = capped();
    world.order_offer(BTC / 2).unwrap();
    let invoice = PayeesInvoice { payment: 1, sat: BTC / 2, has_expired: false };
    world.approve(1, BTC / 2 + FEE_LIMIT_SAT, Some(invoice)).unwrap();
    world.release(1).unwrap();
    assert_left(&mut world, BTC);
    stopped_by("payment-covered", world.approve(1, BTC / 2, None));
}

#[test]
fn orders_that_were_given_up_count_only_with_their_htlcs() {
    let (mut world, of) = capped();
    let withdrawal = world.signed_terms(terms::once("key", payout(BTC / 2)));
    world.show_order(withdrawal.clone()).unwrap();
    world.order_payment(1, BTC / 2).unwrap();
    world.agree(of, |terms| terms.outgoing(1, BTC / 10)).unwrap();
    let what = Some(approve_request::What::Probe(vec![]));
    let dropping = v1::ApproveRequest { term: 1, order: Some(withdrawal), what, ..Default::default() };
    for _ in 0..2 {
        world.signer().approve(&replica(), dropping.clone()).unwrap();
        world.give_up(1).unwrap();
    }
    assert_left(&mut world, BTC * 9 / 10);
}

#[test]
fn he_collects_the_orders_of_failed_payments_and_then_pays_them_all() {
    let (mut world, of) = capped();
    for payment in 1..=6 {
        world.order_payment(payment, BTC / 2).unwrap();
        world.release(payment).unwrap();
    }
    for [first, second, third] in [[1, 2, 3], [4, 5, 6]] {
        world.approve(first, BTC / 2, None).unwrap();
        pay(&mut world, of, first, BTC / 2).unwrap();
        // He need not ask before he pays.
        pay(&mut world, of, second, BTC / 2).unwrap();
        stopped_by("order", world.approve(third, BTC / 2, None));
        stopped_by("payment-covered", pay(&mut world, of, third, BTC / 2));
        stopped_by("order", world.order_payment(100, 1));
        world.move_clock(23);
    }
}

#[test]
fn he_calls_a_payment_failed_that_is_in_flight_or_paid_or_of_yesterday() {
    let (mut world, of) = capped();
    world.order_payment(1, BTC).unwrap();
    world.approve(1, BTC, None).unwrap();
    world.move_clock(23);
    for payment in [2, 3] {
        world.order_payment(payment, BTC / 4).unwrap();
    }
    pay(&mut world, of, 2, BTC / 4).unwrap();
    world.agree(of, |terms| terms.outgoing(3, 1_000)).unwrap();
    (1..=3).for_each(|payment| world.release(payment).unwrap());
    assert_left(&mut world, BTC * 3 / 4 - 1_000);
}

#[test]
fn a_forward_with_the_hash_of_a_failed_payment_passes_and_takes_nothing_of_the_cap() {
    let (mut world, of) = capped();
    let payer = world.channel(0, BTC);
    world.order_payment(1, BTC).unwrap();
    fail(&mut world, of, 1, BTC);
    world.agree(payer, |terms| terms.incoming(1, 1_000)).unwrap();
    let incoming = Htlc { payment: 1, outgoing: false, sat: 1_000, expiry: IN };
    assert!(world.may_forward([payer, of], incoming, OUT..=OUT).unwrap());
    world.agree(of, |terms| terms.outgoing(1, 1_000)).unwrap();
    stopped_by("payment-covered", world.agree(of, |terms| terms.outgoing(1, BTC / 10)));
    assert_left(&mut world, BTC);
}

fn order(it: &Treasury, payment: u8, sat: u64) -> Result<(), Error> {
    let what = What::Payment(v1::Payment { payment_hash: hash_of(payment), amount_msat: sat * 1000 });
    it.show(&it.order("gateway", terms::plain(what)))
}

#[test]
fn failed_payments_leave_the_whole_tier_and_a_retry_needs_room_but_no_votes() {
    let mut it = Treasury::new(0);
    let of = it.world.channel(BTC, 0);
    stopped_by(PENDING, order(&it, 9, 60_000));
    it.approve(&["alice"]);
    for _ in 0..2 {
        order(&it, 9, 60_000).unwrap();
        fail(&mut it.world, of, 9, 60_000);
    }
    for payment in 1..=4 {
        order(&it, payment, 20_000).unwrap();
        fail(&mut it.world, of, payment, 20_000);
    }
    for payment in 1..=2 {
        order(&it, payment, 20_000).unwrap();
        pay(&mut it.world, of, payment, 20_000).unwrap();
    }
    stopped_by(PENDING, order(&it, 3, 20_000));
    stopped_by("payment-covered", pay(&mut it.world, of, 4, 20_000));
    it.edit(|policy| policy.tiers.clear()).unwrap();
    stopped_by("payment-covered", pay(&mut it.world, of, 9, 60_000));
}

#[test]
fn an_order_beyond_the_cap_asks_no_approver_and_keeps_no_approval() {
    let mut it = Treasury::new(0);
    it.world.daily_orders_sat = Some(70_000);
    it.world.restart();
    stopped_by("order", order(&it, 1, 70_001));
    assert_eq!(it.waiting().len(), 0);

    let withdrawal = it.order("gateway", terms::once("key", payout(60_000)));
    stopped_by(PENDING, it.show(&withdrawal));
    order(&it, 2, 20_000).unwrap();
    it.world.approve(2, 20_000, None).unwrap();
    stopped_by(PENDING, it.show(&withdrawal));
    it.approve(&["alice", "bob"]);
    stopped_by("order", it.show(&withdrawal));
    assert_eq!(it.waiting().len(), 0);
    it.world.daily_orders_sat = Some(BTC);
    it.world.restart();
    stopped_by("quorum", it.show(&withdrawal));
}

#[test]
fn the_spare_part_of_a_fee_limit_uses_no_cap_and_he_cannot_spend_it_beyond_the_cap() {
    let (mut world, of) = capped();
    for payment in 1..=5 {
        world.order_payment(payment, BTC / 2).unwrap();
        world.approve_part(payment, BTC / 2, BTC / 2 - 1_000, None).unwrap();
    }
    world.approve_part(1, BTC / 2, BTC / 2 - 2_000, None).unwrap();
    world.order_offer(1_000).unwrap();
    let invoice = PayeesInvoice { payment: 6, sat: 1_000, has_expired: false };
    world.approve_part(6, 1_000 + FEE_LIMIT_SAT, FEE_LIMIT_SAT, Some(invoice)).unwrap();
    world.approve_part(6, 1_000 + FEE_LIMIT_SAT, FEE_LIMIT_SAT - 1, None).unwrap();
    assert_left(&mut world, BTC - 7_001);
    pay(&mut world, of, 1, 2_000).unwrap();
    stopped_by("payment-covered", world.approve(2, BTC / 2, None));
    stopped_by("payment-covered", pay(&mut world, of, 2, 2_000));
}

#[test]
fn a_fee_limit_beyond_the_cap_stops_no_payment_whose_reservation_fits() {
    const SAT: u64 = BTC * 6 / 10;
    const SPARE_SAT: u64 = 20 * BTC;
    let (mut world, of) = capped();
    let begin = |world: &World, payment| {
        let whole = v1::Payment { payment_hash: hash_of(payment), amount_msat: (SAT + SPARE_SAT) * 1000 };
        let request = v1::ApproveRequest {
            term: 1,
            order: Some(world.signed_payment(payment, SAT + SPARE_SAT)),
            what: Some(approve_request::What::Payment(whole)),
            spare_msat: SPARE_SAT * 1000,
            ..Default::default()
        };
        world.signer().approve(&replica(), request).map(drop)
    };
    (0..2).for_each(|_| begin(&world, 1).unwrap());
    stopped_by("order", begin(&world, 2));
    stopped_by("payment-covered", world.approve(1, BTC + 1, None));
    stopped_by("payment-covered", pay(&mut world, of, 1, BTC + 1));
    pay(&mut world, of, 1, SAT).unwrap();
    assert_left(&mut world, BTC - SAT);
}

#[test]
fn an_offer_needs_no_room_in_the_cap_for_the_spare_part_of_its_fee_limit() {
    let (mut world, of) = capped();
    stopped_by("order", world.order_offer(BTC));
    let order = world.orders.borrow().last().unwrap().clone();
    let Some(What::Offer(offer)) = v1::Order::decode(&order.order[..]).unwrap().what else { panic!("it is no offer") };
    let request = v1::ApproveRequest {
        term: 1,
        order: Some(order),
        what: Some(approve_request::What::Offer(offer)),
        spare_msat: FEE_LIMIT_SAT * 1000,
        ..Default::default()
    };
    world.signer().approve(&replica(), request).unwrap();
    let invoice = Some(PayeesInvoice { payment: 1, sat: BTC, has_expired: false });
    stopped_by("payment-covered", world.approve_part(1, BTC + FEE_LIMIT_SAT, FEE_LIMIT_SAT - 1, invoice));
    world.approve_part(1, BTC + FEE_LIMIT_SAT, FEE_LIMIT_SAT, invoice).unwrap();
    pay(&mut world, of, 1, BTC).unwrap();
}
