//! No call denies a payment to us that lost commits have claimed.

use holdfast_model::PaymentStatus;
use holdfast_payments::expiry::Expiry;
use holdfast_proto::{error::Error, node::v1};
use lightning::ln::channelmanager::{PaymentId, RecipientOnionFields};

use super::{ENDS, OURS, Payment, World};
use crate::{commits::Order, plan, store::Memory};

const AMOUNT_MSAT: u64 = 2_000_000;

#[test]
fn p6_cancelling_a_lost_invoice_says_that_it_is_paid() {
    let (mut world, paid) = lost_deposit();
    assert_eq!(cancel(&mut world, &paid), Err(Error::misuse("payment_hash", "is paid")));
}

#[test]
fn p6_settling_a_lost_invoice_again_succeeds() {
    let (mut world, paid) = lost_deposit();
    let receiving = world.ours.node.payments.receiving.clone();
    let request = v1::SettleInvoiceRequest { preimage: paid.preimage.to_string(), payment_hash: String::new() };
    let answer = world.call(async move { receiving.settle(request).await });
    assert_eq!(answer.map(|it| it.status()), Ok(v1::PaymentStatus::Succeeded));
}

/// A gateway derives the preimage from the idempotency key, so a repeated request has the same hash.
#[test]
fn p6_creating_a_lost_invoice_again_does_not_hide_its_payment() {
    let (mut world, paid) = lost_deposit();
    let receiving = world.ours.node.payments.receiving.clone();
    let request = v1::CreateInvoiceRequest { preimage: paid.preimage.to_string(), ..Default::default() };
    let answer = world.call(async move { receiving.create_invoice(request).await });
    assert!(matches!(answer, Err(Error::AlreadyExists(_))), "{answer:?}");
    assert_eq!(world.store.payments[&(paid.hash.0, false)], PaymentStatus::Succeeded);
}

#[test]
fn p6_an_invoice_whose_lost_claim_has_no_receipt_yet_is_neither_cancelled_nor_expired() {
    let mut world = quiet_world();
    world.pay_to(ENDS[0], OURS, AMOUNT_MSAT, 1, true);
    let backup = world.store.back_up();
    while !world.is_paid() {
        world.commit_and_acknowledge();
        world.rest();
    }
    let paid = world.payments[0].clone();
    accept_loss(&mut world, backup);
    let answer = cancel(&mut world, &paid);
    assert!(matches!(answer, Err(Error::Unavailable { .. })), "the payer has the preimage: {answer:?}");
    let kv = &world.ours.node.payments.sending.accepted.kv;
    let expiry = Expiry::load(kv.clone());
    let later_s = u64::MAX / 2;
    world.ours.queue.with_state(|locked| {
        expiry.advance(locked, later_s);
        // The harness gives its rows the sequence 0.
        assert_eq!([0, 1].map(|sequence| expiry.has_expired(locked, sequence, later_s, 0)), [false, true]);
    });
}

/// A lookup has answered "not found", or lost commits have paid or cancelled it.
#[test]
fn p6_an_invoice_that_the_database_lacks_cannot_be_paid() {
    let mut world = World::with_payee();
    let (hash, secret) = world.ours.manager.create_inbound_payment(None, 31_536_000, None).unwrap();
    world.payments[0] = Payment {
        hash,
        preimage: world.ours.manager.get_payment_preimage(hash, secret).unwrap(),
        sender: ENDS[0],
        receiver: OURS,
        amount_msat: AMOUNT_MSAT,
        ..world.payments[0]
    };
    let route = world.route(ENDS[0], OURS, AMOUNT_MSAT, 1).unwrap();
    let onion = RecipientOnionFields::secret_only(secret);
    world.peers[0].manager.send_payment_with_route(route, hash, onion, PaymentId(hash.0)).unwrap();
    world.settle_peer(0);
    world.quiesce();
    assert!(world.payments[0].failed, "{:?}", world.payments[0]);
}

pub(super) fn quiet_world() -> World {
    holdfast_seeded::seed_thread(1);
    let mut world = World::new(plan(1, Order::Right));
    world.quiesce();
    world
}

/// Returns a node that has lost an invoice and its payment.
fn lost_deposit() -> (World, Payment) {
    let mut world = quiet_world();
    let backup = world.store.back_up();
    world.check_wait_for_receipt(AMOUNT_MSAT);
    world.quiesce();
    let paid = world.payments[0].clone();
    accept_loss(&mut world, backup);
    (world, paid)
}

fn accept_loss(world: &mut World, backup: Memory) {
    world.restore(backup);
    let node = world.ours.node.clone();
    assert!(world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind);
}

pub(super) fn cancel(world: &mut World, payment: &Payment) -> Result<v1::PaymentStatus, Error> {
    let receiving = world.ours.node.payments.receiving.clone();
    let request = v1::CancelInvoiceRequest { payment_hash: payment.hash.to_string() };
    world.call(async move { receiving.cancel(request).await }).map(|it| it.status())
}
