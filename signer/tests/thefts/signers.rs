//! The thief asks two signers that share a guard, one after the other or both at once.

mod contention;

use holdfast_proto::{error::Error, signer::v1};

use super::script::{Thief, stopped_by};

/// Asks both signers at the same time. Asserts that one of them refuses by this rule, and the other does not.
#[track_caller]
fn one_agrees(thief: &Thief, rule: &str, requests: [v1::SignCounterpartyCommitmentRequest; 2]) {
    let (mut first, mut second) = (thief.signer(0), thief.signer(1));
    let [one, other] = requests;
    let both =
        async { tokio::join!(first.sign_counterparty_commitment(one), second.sign_counterparty_commitment(other)) };
    let (one, other) = thief.runtime.block_on(both);
    let mut answers = [one, other].map(|answer| answer.map(drop).map_err(Error::from));
    answers.sort_by_key(Result::is_err);
    let [agreed, refused] = answers;
    agreed.unwrap();
    stopped_by(rule, refused);
}

#[test]
fn he_pays_two_peers_with_one_payment_at_two_signers() {
    let mut thief = Thief::with_two_signers(1_000);
    let payer = thief.channel(0, 500_000);
    let payees = [(); 2].map(|()| thief.channel(500_000, 0));
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    one_agrees(&thief, "payment-covered", payees.map(|of| thief.signing(of, |terms| terms.outgoing(1, 50_000))));
}

#[test]
fn he_takes_the_allowance_at_each_signer() {
    let mut thief = Thief::with_two_signers(10_000);
    let channels = [(); 2].map(|()| thief.channel(500_000, 0));
    one_agrees(&thief, "balance", channels.map(|of| thief.signing(of, |terms| terms.gives(6_000))));
}

#[test]
fn he_gets_two_versions_of_a_commitment_from_two_signers() {
    let mut thief = Thief::with_two_signers(10_000);
    let of = thief.channel(500_000, 0);
    let requests = [0, 5_000].map(|sat| thief.signing(of, |terms| terms.gives(sat)));
    one_agrees(&thief, "commitment-repeat", requests);
}

#[test]
fn he_revokes_at_one_signer_what_the_other_has_signed() {
    let mut thief = Thief::with_two_signers(1_000);
    let of = thief.channel(500_000, 0);
    thief.validate(of, |terms| terms).unwrap();
    thief.broadcast(of, 1).unwrap();
    thief.at = 1;
    stopped_by("revoke-signed", thief.release(of));
}

#[test]
fn he_cancels_at_one_signer_what_the_other_relies_on() {
    let mut thief = Thief::with_two_signers(1_000);
    let (payer, payee) = (thief.channel(0, 500_000), thief.channel(500_000, 0));
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.at = 1;
    thief.agree(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
    thief.at = 0;
    stopped_by("payment-covered", thief.sign(payer, |terms| terms.fails(1)));
    thief.agree(payee, |terms| terms.fails(1)).unwrap();
    thief.at = 1;
    thief.agree(payer, |terms| terms.fails(1)).unwrap();
}

#[test]
fn he_asks_the_other_signer_during_a_pause() {
    let mut thief = Thief::with_two_signers(1_000);
    let of = thief.channel(500_000, 0);
    let pause = v1::SetPauseRequest { paused: true };
    thief.operate(async |mut signer| signer.set_pause(pause).await).unwrap();
    thief.at = 1;
    stopped_by("paused", thief.sign(of, |terms| terms));
}
