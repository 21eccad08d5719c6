//! The thief wants a receipt for money that has not arrived, or that he can take back.

use std::time::UNIX_EPOCH;

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::ecdsa::{RecoverableSignature, RecoveryId},
};
use holdfast_proto::{error::Error, signer::v1};
use lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret};

use super::{
    bound::{BTC, bounded, often, set_bound, used_sat},
    script::{IN, Thief, hash_of, stopped_by},
    world::{Claims, Peers, Spender, THEIRS, World},
};

const AWAITED: (Option<u64>, bool) = (None, true);
const NONE: (Option<u64>, bool) = (None, false);

/// The satoshi on the receipt, and whether one may still come.
fn receipt(thief: &Thief, payment: u8) -> (Option<u64>, bool) {
    let request = v1::SignReceiptsRequest { term: 1, payment_hashes: vec![hash_of(payment)] };
    let answer = thief.ask(async |mut signer| signer.sign_receipts(request).await).unwrap();
    (answer.receipts.first().map(|receipt| receipt.amount_msat / 1000), !answer.awaited_hashes.is_empty())
}

fn invoice(thief: &Thief, payment: u8, sat: u64) -> Result<(), Error> {
    let raw = InvoiceBuilder::new(Currency::Regtest)
        .description("tea".into())
        .payment_hash(sha256::Hash::from_slice(&hash_of(payment)).unwrap())
        .payment_secret(PaymentSecret([2; 32]))
        .duration_since_epoch(UNIX_EPOCH.elapsed().unwrap())
        .min_final_cltv_expiry_delta(144)
        .amount_milli_satoshis(sat * 1000);
    let unsigned =
        raw.build_raw().unwrap().sign(|_| RecoverableSignature::from_compact(&[0; 64], RecoveryId::from_i32(0)?));
    let request = v1::SignInvoiceRequest { term: 1, invoice: unsigned.unwrap().to_string() };
    thief.ask(async |mut signer| signer.sign_invoice(request).await).map(drop)
}

fn pay_us(thief: &mut Thief, of: usize, payment: u8, sat: u64) {
    thief.agree(of, |terms| terms.incoming(payment, sat)).unwrap();
    thief.agree(of, |terms| terms.claimed(payment)).unwrap();
}

#[test]
fn he_asks_for_a_receipt_while_a_peer_can_still_take_a_part_back() {
    let mut thief = Thief::with_two_signers(0);
    let (first, second) = (thief.channel(0, 500_000), thief.channel(0, 500_000));
    invoice(&thief, 1, 50_000).unwrap();
    assert_eq!(receipt(&thief, 1), NONE);
    thief.agree(second, |terms| terms.incoming(1, 20_000)).unwrap();
    pay_us(&mut thief, first, 1, 30_000);
    assert_eq!(receipt(&thief, 1), AWAITED);
    thief.sign(second, |terms| terms.claimed(1)).unwrap();
    thief.validate(second, |terms| terms.claimed(1)).unwrap();
    thief.release(second).unwrap();
    assert_eq!(receipt(&thief, 1), AWAITED);
    thief.peer_revokes(second);
    for signer in [1, 0] {
        thief.at = signer;
        assert_eq!(receipt(&thief, 1), (Some(50_000), false));
    }
}

#[test]
fn he_asks_for_a_receipt_for_what_failed_left_again_or_came_through_an_invented_channel() {
    let mut thief = Thief::new(0);
    let (payer, payee, invented) =
        (thief.channel(0, 500_000), thief.channel(500_000, 0), thief.unfunded(false, 0, 500_000));
    thief.agree(payer, |terms| terms.incoming(1, 20_000)).unwrap();
    thief.agree(payer, |terms| terms.fails(1)).unwrap();
    thief.agree(payer, |terms| terms.incoming(2, 20_000)).unwrap();
    thief.agree(payee, |terms| terms.outgoing(2, 19_000)).unwrap();
    [payer, payee].into_iter().for_each(|of| thief.agree(of, |terms| terms.claimed(2)).unwrap());
    pay_us(&mut thief, invented, 3, 20_000);
    pay_us(&mut thief, payer, 4, 20_000);
    assert_eq!([1, 2, 3, 4].map(|payment| receipt(&thief, payment)), [NONE, NONE, (None, true), (Some(20_000), false)]);
}

#[test]
fn he_pays_a_small_invoice_with_the_hash_of_a_large_one() {
    let mut thief = Thief::new(0);
    let of = thief.channel(0, 500_000);
    [100_000, 5_000].into_iter().for_each(|sat| invoice(&thief, 1, sat).unwrap());
    pay_us(&mut thief, of, 1, 5_000);
    assert_eq!(receipt(&thief, 1), NONE);
    pay_us(&mut thief, of, 2, 5_000);
    stopped_by("invoice", invoice(&thief, 2, 100_000));
}

#[test]
fn he_pays_one_satoshi_once_the_guard_could_have_forgotten_a_large_invoice() {
    type Meanwhile = fn(&mut World);
    let waits: [Meanwhile; 4] = [
        |world| world.move_clock(16 * 24),
        |world| world.move_clock(3650 * 24),
        |world| {
            world.move_clock(16 * 24);
            world.invoice_for(1, Some(1)).unwrap();
        },
        World::accept_loss,
    ];
    for (case, wait) in waits.into_iter().enumerate() {
        let mut world = bounded();
        world.invoice_for(1, Some(10 * BTC)).unwrap();
        wait(&mut world);
        let of = world.channel(0, 11 * BTC);
        for (sat, receipt_sat) in [(1, 0), (10 * BTC - 1, 10 * BTC)] {
            world.agree(of, |terms| terms.incoming(1, sat)).unwrap();
            world.agree(of, |terms| terms.claimed(1)).unwrap();
            assert_eq!(world.receipt_sat(1), receipt_sat, "case {case}");
        }
    }
}

#[test]
fn p9_a_payment_through_a_new_channel_gets_its_receipt_when_that_confirms() {
    let mut world = bounded();
    set_bound(&mut world, 1_000);
    let of = world.register(world.next_channel(false, true, 0, 20_000_000)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.invoice_for(1, Some(10_000_000)).unwrap();
    world.agree(of, |terms| terms.incoming(1, 10_000_000)).unwrap();
    assert!(world.may_claim(1));
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    world.move_clock(48);
    world.wait(10);
    assert_eq!(world.receipt_sat(1), 0);
    world.fund(of);
    assert_eq!(world.receipt_sat(1), 10_000_000);
}

#[test]
fn small_parts_that_the_watchtower_claims_on_the_chain_get_their_receipts_whatever_the_bound() {
    let mut world = bounded();
    set_bound(&mut world, 1_000);
    let of = world.channel(0, BTC);
    world.agree(of, often(10, |terms| terms.incoming(1, 20_000).incoming(2, 20_000))).unwrap();
    world.agree(of, |terms| terms.proving(1).proving(2)).unwrap();
    world.publish(of, THEIRS, 2).unwrap();
    world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
    assert_eq!([1, 2].map(|payment| world.receipt_sat(payment)), [200_000; 2]);
}

#[test]
fn a_claim_that_becomes_final_days_after_its_close_gets_its_receipt() {
    let mut world = bounded();
    let of = world.channel(0, BTC);
    world.agree(of, |terms| terms.incoming(1, 300_000).incoming(2, 400)).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    let htlc = world.unspent_htlcs(of).into_iter().max_by_key(|htlc| htlc.amount_msat).unwrap();
    world.spend_htlc(of, &htlc, Spender::Node).unwrap();
    // The last of these blocks makes the claim final, and each is the first of its day.
    for _ in 0..5 {
        world.move_clock(24);
        world.ignore_alarms(1);
    }
    assert_eq!(world.receipt_sat(1), 300_000);
    world.move_clock(24);
    world.ignore_alarms(IN + 7 - world.height());
    world.move_clock(24);
    world.ignore_alarms(1);
    assert_eq!((world.receipt_sat(1), used_sat(&world)), (300_000, 0));
}
