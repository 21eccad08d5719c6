//! The signers tell what has become of an order. They must never call one unpaid that has paid, or still can.

use bitcoin::{Amount, Transaction, TxOut, hashes::Hash};
use holdfast_orders::terms;
use holdfast_proto::{
    Message,
    error::Error,
    signer::v1::{self, OrderState::*},
};

use super::{
    bound::{BTC, bounded, replica},
    quorum::payout,
    returned::admit,
    script::{deposit, hash_of, stopped_by},
    totals::{assert_left, capped, pay},
    wallet::stranger,
    world::{FEE_LIMIT_SAT, PayeesInvoice, Spender, THEIRS, World},
};

const SAT: u64 = BTC / 10;

fn ask(world: &World, request: v1::GetOrderOutcomesRequest) -> v1::GetOrderOutcomesResponse {
    world.signer().get_order_outcomes(&replica(), v1::GetOrderOutcomesRequest { term: 1, ..request }).unwrap()
}

pub fn of_hash(world: &World, payment: u8) -> v1::OrderOutcome {
    let payment_hashes = vec![hash_of(payment)];
    ask(world, v1::GetOrderOutcomesRequest { payment_hashes, ..Default::default() }).of_hashes.remove(0)
}

fn of_order(world: &World, order: Vec<u8>) -> v1::OrderOutcome {
    ask(world, v1::GetOrderOutcomesRequest { orders: vec![order], ..Default::default() }).of_orders.remove(0)
}

pub fn of_key(world: &World, key: &str) -> v1::OrderOutcome {
    of_order(world, terms::once(key, payout(0)).encode_to_vec())
}

pub fn withdraw(world: &World, coin: u8, sat: u64) -> Result<Transaction, Error> {
    let output = TxOut { value: Amount::from_sat(sat), script_pubkey: stranger(9) };
    world.signed_spend(&deposit(&world.keys, coin, sat), vec![output])
}

#[test]
fn a_payment_is_unpaid_then_in_use_and_then_carried_out() {
    let (mut world, of) = capped();
    let granted = |world: &World| ask(world, v1::GetOrderOutcomesRequest { list_granted: true, ..Default::default() });
    assert_eq!(of_hash(&world, 1).state(), Unknown);
    world.order_payment(1, SAT).unwrap();
    world.approve(1, SAT, None).unwrap();
    assert_eq!(granted(&world).granted_hashes, [hash_of(1)]);
    world.agree(of, |terms| terms.outgoing(1, SAT)).unwrap();
    world.release(1).unwrap();
    assert_eq!(of_hash(&world, 1).state(), InUse);
    world.agree(of, |terms| terms.fails(1)).unwrap();
    assert_eq!(of_hash(&world, 1).state(), Unpaid);

    pay(&mut world, of, 1, SAT - 7).unwrap();
    world.restart();
    let paid = of_hash(&world, 1);
    assert_eq!((paid.state(), paid.paid_msat, paid.preimage), (CarriedOut, (SAT - 7) * 1000, vec![1; 32]));
    assert!(granted(&world).granted_hashes.is_empty());
}

/// Returns the preimages in the journal.
fn noted_preimages(world: &World) -> Vec<Vec<u8>> {
    let page = ask(world, v1::GetOrderOutcomesRequest { list_since: Some(0), ..Default::default() });
    assert!(!page.lacks_pages);
    page.notes.into_iter().filter(|note| note.kind() == v1::NoteKind::Paid).map(|note| note.preimage).collect()
}

#[test]
fn the_journal_keeps_the_preimage_of_each_payment_with_or_without_an_order() {
    let mut world = World::new(Some(100_000));
    let of = world.channel(10 * BTC, BTC);
    world.order_payment(1, SAT).unwrap();
    pay(&mut world, of, 1, SAT).unwrap();
    for (payment, sat) in [(2, 5000), (3, 4990)] {
        world.approve(payment, 5000, None).unwrap();
        pay(&mut world, of, payment, sat).unwrap();
    }
    world.approve(4, 5000, None).unwrap();
    world.agree(of, |terms| terms.outgoing(4, 5000)).unwrap();
    world.agree(of, |terms| terms.fails(4)).unwrap();
    world.release(4).unwrap();
    assert_eq!(noted_preimages(&world), [[1u8; 32], [2; 32], [3; 32]]);
}

#[test]
fn the_leader_shows_a_preimage_that_only_the_chain_has_revealed() {
    let (mut world, of) = capped();
    world.order_payment(1, SAT).unwrap();
    world.agree(of, |terms| terms.outgoing(1, SAT)).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    world.spend_htlc(of, &world.unspent_htlcs(of)[0], Spender::Peer).unwrap();
    world.ignore_alarms(6);
    for (preimage, state) in [(2, Uncertain), (1, CarriedOut)] {
        let release = v1::ReleaseRequest {
            term: 1,
            payment_hash: hash_of(1),
            no_parts_left: true,
            preimages: vec![vec![preimage; 32]],
            ..Default::default()
        };
        world.signer().release(&replica(), release).unwrap();
        assert_eq!(of_hash(&world, 1).state(), state);
    }
    assert_eq!(noted_preimages(&world), [[1u8; 32]]);
}

#[test]
fn an_htlc_that_nobody_claims_keeps_its_order_in_use_until_it_is_taken() {
    let (mut world, of) = capped();
    world.order_payment(1, SAT).unwrap();
    world.agree(of, |terms| terms.outgoing(1, SAT)).unwrap();
    world.release(1).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    let htlc = world.unspent_htlcs(of).remove(0);
    world.ignore_alarms(htlc.cltv_expiry + 150 - world.height());
    let abandoned = of_hash(&world, 1);
    assert_eq!((abandoned.state(), abandoned.paid_msat), (InUse, SAT * 1000));
    world.spend_htlc(of, &htlc, Spender::Node).unwrap();
    world.ignore_alarms(6);
    assert_eq!(of_hash(&world, 1).state(), Uncertain);
}

#[test]
fn an_order_is_uncertain_if_the_allowance_has_paid_its_hash_or_records_are_lost() {
    let mut world = bounded();
    let of = world.channel(BTC, 0);
    [1, 2].into_iter().for_each(|payment| world.order_payment(payment, 1_000).unwrap());
    pay(&mut world, of, 1, 2_000).unwrap();
    assert_eq!([1, 2].map(|payment| of_hash(&world, payment).state()), [Uncertain, Unpaid]);
    world.accept_loss();
    assert_eq!(of_hash(&world, 2).state(), Uncertain);
}

#[test]
fn the_key_of_an_offer_pays_one_invoice_and_names_it() {
    let (mut world, of) = capped();
    let approve = |world: &mut World, payment| {
        world.order_offer_once("key", SAT).unwrap();
        world.approve(payment, SAT + FEE_LIMIT_SAT, Some(PayeesInvoice { payment, sat: SAT, has_expired: false }))
    };
    approve(&mut world, 1).unwrap();
    let order = world.orders.borrow().last().unwrap().order.clone();
    assert_eq!(of_order(&world, order.clone()).state(), InUse);
    stopped_by("payment-covered", approve(&mut world, 2));
    world.release(1).unwrap();
    assert_eq!(of_order(&world, order.clone()).state(), Unpaid);

    approve(&mut world, 2).unwrap();
    stopped_by("payment-covered", pay(&mut world, of, 1, SAT));
    pay(&mut world, of, 2, SAT).unwrap();
    world.move_clock(72);
    stopped_by("payment-covered", approve(&mut world, 3));
    let paid = of_order(&world, order);
    assert_eq!((paid.state(), paid.payment_hash, paid.preimage), (CarriedOut, hash_of(2), vec![2; 32]));
}

#[test]
fn only_a_final_spend_of_its_coin_returns_the_grant_of_a_withdrawal() {
    let (mut world, _) = capped();
    admit(&world, "key", SAT, 0);
    assert_eq!(of_key(&world, "key").state(), Unpaid);
    let unsent = withdraw(&world, 1, SAT).unwrap();
    let coin = of_key(&world, "key").coin.unwrap();
    assert_eq!(coin.txid, unsent.input[0].previous_output.txid.to_byte_array());
    let elsewhere = TxOut { value: Amount::from_sat(SAT), script_pubkey: stranger(8) };
    let other = world.cold_spend(&deposit(&world.keys, 1, SAT), vec![elsewhere]);

    world.mine(vec![other.clone()]);
    world.reorganise(1);
    world.ignore_alarms(6);
    world.mine(vec![other]);
    world.ignore_alarms(4);
    assert_eq!(of_key(&world, "key").state(), InUse);
    stopped_by("onchain-outputs", withdraw(&world, 2, SAT));
    world.ignore_alarms(1);
    assert_eq!(of_key(&world, "key").state(), Unpaid);

    let sent = withdraw(&world, 2, SAT).unwrap();
    world.mine(vec![sent.clone()]);
    world.ignore_alarms(5);
    let paid = of_key(&world, "key");
    assert_eq!((paid.state(), paid.paid_msat), (CarriedOut, SAT * 1000));
    assert_eq!(paid.txid, sent.compute_txid().to_byte_array());
    admit(&world, "key", SAT, 1);
    stopped_by("onchain-outputs", withdraw(&world, 3, SAT));
    assert_left(&mut world, BTC - SAT);
}

#[test]
fn orders_that_fit_one_transaction_equally_well_are_both_uncertain() {
    let (world, _) = capped();
    let orders = [("a", SAT), ("b", SAT), ("c", 2 * SAT)];
    orders.iter().for_each(|(key, sat)| drop(admit(&world, key, *sat, 0)));
    withdraw(&world, 1, SAT).unwrap();
    assert_eq!(orders.map(|(key, _)| of_key(&world, key).state()), [Uncertain, Uncertain, Unpaid]);
}
