//! An operator lets a refused request pass, and the thief tries to get more out of it.

use holdfast_proto::signer::v1::AllowRequest;

use super::{
    script::{HEIGHT, IN, Terms, Thief, pass_in, stopped_by},
    wallet::stranger,
};

#[test]
fn he_gives_himself_a_pass() {
    let thief = Thief::new(1_000);
    let pass = pass_in("onchain-outputs", thief.pay(1, stranger(1), 100_000));
    stopped_by("identity", thief.ask(async |mut signer| signer.allow(pass).await));
}

#[test]
fn he_uses_the_pass_of_a_payout_for_another() {
    let thief = Thief::new(1_000);
    let refused = thief.pay(1, stranger(1), 100_000);
    // The operator repeats the command.
    (0..2).for_each(|_| thief.pass("onchain-outputs", refused.clone()));
    stopped_by("onchain-outputs", thief.pay(1, stranger(2), 100_000));
    thief.pay(1, stranger(1), 100_000).unwrap();
    stopped_by("onchain-outputs", thief.pay(2, stranger(1), 100_000));
}

#[test]
fn he_uses_a_pass_that_was_taken_back() {
    let thief = Thief::new(1_000);
    let refused = thief.pay(1, stranger(1), 100_000);
    thief.pass("onchain-outputs", refused.clone());
    let nothing = AllowRequest { amount_sat: 0, ..pass_in("onchain-outputs", refused) };
    thief.operate(async |mut signer| signer.allow(nothing).await).unwrap();
    stopped_by("onchain-outputs", thief.pay(1, stranger(1), 100_000));
}

#[test]
fn he_uses_the_pass_of_a_fee_for_another() {
    let thief = Thief::new(1_000);
    thief.pass("onchain-fee", thief.churn(1, 500_000));
    stopped_by("onchain-fee", thief.churn(2, 500_000));
    stopped_by("onchain-fee", thief.churn(1, 500_001));
    thief.churn(1, 500_000).unwrap();
}

#[test]
fn he_uses_the_pass_of_a_payment_for_another_at_two_signers() {
    let mut thief = Thief::with_two_signers(1_000);
    let (of, other) = (thief.channel(500_000, 0), thief.channel(500_000, 0));
    let payment = |terms: Terms| terms.outgoing(1, 50_000);
    let refused = thief.sign(of, payment);
    thief.pass("payment-covered", refused);
    thief.at = 1;
    stopped_by("payment-covered", thief.sign(other, payment));
    stopped_by("payment-covered", thief.sign(of, |terms| terms.outgoing(2, 50_000)));
    stopped_by("payment-covered", thief.sign(of, |terms| terms.outgoing(1, 50_001)));
    stopped_by("balance", thief.sign(of, |terms| terms.gives(50_000)));
    thief.agree(of, payment).unwrap();
    thief.agree(of, |terms| terms.claimed(1)).unwrap();
    thief.at = 0;
    stopped_by("payment-covered", thief.sign(of, payment));
}

#[test]
fn he_refills_the_allowance_with_a_pass() {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(500_000, 0);
    thief.agree(of, |terms| terms.gives(1_000)).unwrap();
    let refused = thief.sign(of, |terms| terms.outgoing(1, 50_000));
    thief.pass("payment-covered", refused);
    thief.agree(of, |terms| terms.outgoing(1, 50_000)).unwrap();
    thief.agree(of, |terms| terms.fails(1)).unwrap();
    stopped_by("balance", thief.sign(of, |terms| terms.gives(1_000)));
}

#[test]
fn he_uses_the_pass_of_a_fee_rate_for_a_higher_one_or_another_channel() {
    let mut thief = Thief::with_two_signers(1_000);
    let (of, other) = (thief.own_channel(1_000_000), thief.own_channel(1_000_000));
    let refused = thief.sign(of, |terms| terms.feerate(300_000));
    thief.pass("commitment-feerate", refused);
    thief.at = 1;
    thief.agree(of, |terms| terms.feerate(300_000)).unwrap();
    stopped_by("commitment-feerate", thief.sign(of, |terms| terms.feerate(300_001)));
    stopped_by("commitment-feerate", thief.sign(other, |terms| terms.feerate(300_000)));
}

#[test]
fn he_uses_the_pass_of_an_expiry_for_a_later_one() {
    let mut thief = Thief::new(50_000);
    let of = thief.channel(500_000, 0);
    let late = |blocks: u32| move |terms: Terms| terms.outgoing(1, 50_000).until(HEIGHT + blocks);
    let refused = thief.sign(of, late(5_000));
    thief.pass("htlc-expiry", refused);
    stopped_by("htlc-expiry", thief.sign(of, late(5_001)));
    thief.agree(of, late(5_000)).unwrap();
}

#[test]
fn he_uses_the_pass_of_a_late_forward_to_fail_what_came_in() {
    let mut thief = Thief::new(1_000);
    let (payer, payee) = (thief.channel(0, 500_000), thief.channel(500_000, 0));
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    let forward = |terms: Terms| terms.outgoing(1, 50_000).until(IN);
    let refused = thief.sign(payee, forward);
    thief.pass("payment-expiry", refused);
    thief.agree(payee, forward).unwrap();
    thief.agree(payee, |terms| terms.claimed(1)).unwrap();
    stopped_by("payment-covered", thief.agree(payer, |terms| terms.fails(1)));
}
