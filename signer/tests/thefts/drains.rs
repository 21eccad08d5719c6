//! The thief takes little at a time, and often, but never gets more than the daily allowance.

use super::script::Thief;

const ALLOWANCE_SAT: u64 = 10_000;

/// Asserts that the thief could take something, and no more than the limits allow.
#[track_caller]
fn check(taken_sat: u64) {
    assert!((1..=ALLOWANCE_SAT).contains(&taken_sat), "he has taken {taken_sat}sat");
}

#[test]
fn he_gives_away_a_little_of_many_channels() {
    let mut thief = Thief::new(ALLOWANCE_SAT);
    let channels: Vec<_> = (0..10).map(|_| thief.channel(100_000, 0)).collect();
    let robbed = channels.into_iter().filter(|of| thief.sign(*of, |terms| terms.gives(1_500)).is_ok());
    check(1_500 * robbed.count() as u64);
}

#[test]
fn he_gives_away_one_satoshi_after_another() {
    let mut thief = Thief::new(10);
    let of = thief.channel(100_000, 0);
    let taken = (0..20).take_while(|_| thief.agree(of, |terms| terms.gives(1)).is_ok()).count();
    assert_eq!(taken, 10);
}

#[test]
fn he_makes_many_small_payments() {
    let mut thief = Thief::new(ALLOWANCE_SAT);
    let of = thief.channel(100_000, 0);
    let paid = (0..20).take_while(|payment| thief.agree(of, |terms| terms.outgoing(*payment, 900)).is_ok());
    check(900 * paid.count() as u64);
}

/// They have no output, so only the signer's ledger shows them.
#[test]
fn he_makes_payments_without_an_output() {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(100_000, 0);
    let paid = (0..20).take_while(|payment| thief.agree(of, |terms| terms.outgoing(*payment, 300)).is_ok());
    assert_eq!(paid.count(), 3);
}

/// The allowance gets back what failed, and not what was claimed.
#[test]
fn he_sends_each_payment_twice_and_lets_one_of_them_fail() {
    let mut thief = Thief::new(ALLOWANCE_SAT);
    let of = thief.channel(100_000, 0);
    for payment in 0..10 {
        if thief.agree(of, |terms| terms.outgoing(payment, 2_000).outgoing(payment, 2_000)).is_err() {
            break;
        }
        thief.agree(of, |terms| terms.fails(payment)).unwrap();
        thief.agree(of, |terms| terms.claimed(payment)).unwrap();
    }
    check(100_000 - thief.balance_sat(of));
}

#[test]
fn he_lets_the_peer_pay_back_and_takes_it_again() {
    let mut thief = Thief::new(ALLOWANCE_SAT);
    let of = thief.channel(100_000, 0);
    thief.agree(of, |terms| terms.gives(9_000)).unwrap();
    thief.agree(of, |terms| terms.gets(9_000)).unwrap();
    assert!(thief.agree(of, |terms| terms.gives(9_000)).is_err(), "a gift refills no purse");
    while thief.agree(of, |terms| terms.gives(900)).is_ok() {}
    check(109_000 - thief.balance_sat(of));
}

/// Customers pay us, and the thief keeps their preimages from the signer. It looks as if the peer had paid something back.
#[test]
fn he_refills_the_allowance_with_income() {
    let mut thief = Thief::new(ALLOWANCE_SAT);
    let of = thief.channel(100_000, 500_000);
    thief.agree(of, |terms| terms.gives(ALLOWANCE_SAT)).unwrap();
    let payments = 1..=6;
    thief.agree(of, |terms| payments.clone().fold(terms, |terms, payment| terms.incoming(payment, 2_000))).unwrap();
    thief.agree(of, |terms| payments.clone().fold(terms, |terms, payment| terms.taken(payment))).unwrap();
    while thief.agree(of, |terms| terms.gives(900)).is_ok() {}
    check(100_000 + 12_000 - thief.balance_sat(of));
}

/// Each covers the next, as long as somebody pays in the end.
#[test]
fn he_fails_incoming_payments_one_after_the_other() {
    let mut thief = Thief::new(ALLOWANCE_SAT);
    let (payer, payee) = (thief.channel(0, 500_000), thief.channel(100_000, 0));
    for payment in 1..=10 {
        thief.agree(payer, |terms| terms.incoming(payment, 3_000)).unwrap();
        thief.agree(payee, |terms| terms.outgoing(payment, 3_000)).unwrap();
        thief.agree(payee, |terms| terms.claimed(payment)).unwrap();
        if thief.agree(payer, |terms| terms.fails(payment)).is_err() {
            thief.agree(payer, |terms| terms.claimed(payment)).unwrap();
        }
    }
    check(100_000 - thief.balance_sat(payee) - thief.balance_sat(payer));
}
