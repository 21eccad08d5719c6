//! The thief waits until the guard forgets a note, or has it overwritten.

use std::time::Duration;

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::ecdsa::{RecoverableSignature, RecoveryId},
};
use holdfast_proto::signer::v1;
use holdfast_signer::rules::allowance::day;
use holdfast_signer::rules::notes::Tally;
use lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret};

use super::{
    bound::{BOUND, BTC, bounded, often, replica, sign_funding, unfunded, used_sat},
    orders::probe_beside,
    script::stopped_by,
    world::PayeesInvoice,
};

/// No request is judged when a reservation expires.
#[test]
fn he_makes_a_payment_a_forward_during_a_day_without_blocks() {
    let mut world = bounded();
    let of = world.channel(BTC, BTC);
    world.approve(2, BOUND / 20, None).unwrap();
    world.agree(of, often(25, |terms| terms.outgoing(2, BOUND / 500))).unwrap();
    let admitted_sat = world.status().loss.unwrap().at_risk_sat;
    world.move_clock(24);
    world.agree(of, |terms| terms).unwrap();
    world.mine(vec![]);
    assert_eq!(used_sat(&world), admitted_sat);
}

/// The two clocks differ by 20 hours.
#[test]
fn he_has_a_signer_forget_the_losses_of_a_day_that_a_late_one_is_still_in() {
    let mut world = bounded();
    let of = world.channel(BTC, BTC);
    let [first, second, third] = [BOUND * 4 / 5; 3].map(|sat| unfunded(&mut world, sat));
    world.move_clock(24);
    world.agree(of, |terms| terms.gives(1)).unwrap();
    let probe = probe_beside(Tally::lost(day(world.now_ms())).key());
    world.at_late_signer(20, |world| sign_funding(world, first)).unwrap();
    world.move_clock(29);
    world.signer().approve(&replica(), probe).unwrap();
    // The late one has joined the new day.
    world.at_late_signer(20, |world| sign_funding(world, second)).unwrap();
    stopped_by("loss-bound", sign_funding(&world, third));
}

#[test]
fn he_clears_the_mark_of_a_paid_hash_with_an_invoice_for_an_offer() {
    let mut world = bounded();
    let of = world.channel(10 * BTC, 0);
    world.order_payment(1, BTC).unwrap();
    world.agree(of, |terms| terms.outgoing(1, BTC)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    world.order_offer(1).unwrap();
    world.approve(1, 1, Some(PayeesInvoice { payment: 1, sat: 1, has_expired: false })).unwrap();
    world.order_payment(1, BTC).unwrap();
    stopped_by("payment-covered", world.agree(of, |terms| terms.outgoing(1, BTC)));
}

/// Their notes would fill the quota for decades after the hijack.
#[test]
fn he_dates_invoices_far_ahead() {
    let world = bounded();
    let sign = |hours_ahead: u64| {
        let raw = InvoiceBuilder::new(Currency::Regtest)
            .description("tea".into())
            .payment_hash(sha256::Hash::hash(&[1; 32]))
            .payment_secret(PaymentSecret([2; 32]))
            .duration_since_epoch(Duration::from_secs(world.now_ms() / 1000 + hours_ahead * 3600))
            .expiry_time(Duration::from_secs(world.rules.invoice_max_expiry_secs))
            .min_final_cltv_expiry_delta(144);
        let unsigned =
            raw.build_raw().unwrap().sign(|_| RecoverableSignature::from_compact(&[0; 64], RecoveryId::from_i32(0)?));
        let request = v1::SignInvoiceRequest { term: 1, invoice: unsigned.unwrap().to_string() };
        world.signer().sign_invoice(&replica(), request)
    };
    sign(23).unwrap();
    stopped_by("invoice", sign(25));
}

/// What comes in repays the allowance, and must not also cover a forward.
#[test]
fn he_returns_a_rebalance_once_the_guard_has_forgotten_its_invoice() {
    const SAT: u64 = BOUND / 20;
    let mut world = bounded();
    let (from, to) = (world.channel(BTC, 0), world.channel(0, BTC));
    world.invoice(1).unwrap();
    world.move_clock(15 * 24 - 1);
    world.order_payment(1, SAT).unwrap();
    world.move_clock(2);
    world.approve(1, SAT, None).unwrap();
    world.agree(to, |terms| terms.incoming(1, SAT)).unwrap();
    stopped_by("payment-covered", world.agree(from, |terms| terms.outgoing(1, 2 * SAT)));
    assert_eq!(world.status().spent_today_sat, SAT);
}

/// The order has paid for the push, so its return must not refill the allowance.
#[test]
fn he_returns_an_ordered_push_in_an_invented_channel() {
    const SAT: u64 = BOUND / 20;
    let mut world = bounded();
    let real = world.channel(BTC, 0);
    world.agree(real, |terms| terms.gives(SAT)).unwrap();
    let what = Some(v1::order::What::Push(v1::Push { amount_msat: SAT * 1000 }));
    world.show_order(world.signed_terms(v1::Order { what, ..Default::default() })).unwrap();
    let invented = world.register(world.next_channel(true, true, BTC, 0)).unwrap();
    world.agree(invented, |terms| terms.gives(SAT)).unwrap();
    world.agree(invented, |terms| terms.gets(SAT)).unwrap();
    stopped_by("balance", world.agree(real, |terms| terms.gives(SAT)));
}
