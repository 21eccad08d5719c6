//! The thief repeats, replaces and revokes commitments, or lets others do it.

mod setup;

use holdfast_proto::{
    error::Error,
    signer::v1::{self, step::Call, step_answer::Answer},
};
use holdfast_signer::rules::ledger::Side;

use super::script::{Thief, stopped_by};

fn with_channel() -> (Thief, usize) {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(500_000, 500_000);
    (thief, of)
}

#[test]
fn he_asks_for_another_version_of_a_signed_commitment() {
    let (mut thief, of) = with_channel();
    thief.sign(of, |terms| terms).unwrap();
    stopped_by("commitment-repeat", thief.again(of, Side::Counterparty, |terms| terms.gives(50_000)));
    thief.again(of, Side::Counterparty, |terms| terms).unwrap();
}

#[test]
fn he_lets_the_peer_choose_between_three_commitments() {
    let (mut thief, of) = with_channel();
    thief.sign(of, |terms| terms).unwrap();
    stopped_by("commitment-number", thief.sign(of, |terms| terms));
    thief.peer_revokes(of);
    thief.sign(of, |terms| terms).unwrap();
}

#[test]
fn he_says_that_the_peer_has_revoked_a_commitment() {
    let (mut thief, of) = with_channel();
    thief.sign(of, |terms| terms).unwrap();
    stopped_by("commitment-number", thief.hear(of, 0, vec![9; 32]));
    thief.peer_revokes(of);
}

/// The peer could take the whole channel then.
#[test]
fn he_broadcasts_a_commitment_and_revokes_it() {
    let (mut thief, of) = with_channel();
    thief.validate(of, |terms| terms).unwrap();
    thief.broadcast(of, 1).unwrap();
    stopped_by("revoke-signed", thief.release(of));
}

#[test]
fn he_revokes_a_commitment_and_broadcasts_it() {
    let (mut thief, of) = with_channel();
    thief.validate(of, |terms| terms).unwrap();
    thief.release(of).unwrap();
    stopped_by("holder-revoked", thief.broadcast(of, 1));
    thief.broadcast(of, 0).unwrap();
}

#[test]
fn he_revokes_our_only_commitment() {
    let (mut thief, of) = with_channel();
    stopped_by("revoke-order", thief.release_number(of, 0));
    thief.validate(of, |terms| terms).unwrap();
    thief.release_number(of, 0).unwrap();
}

/// After a crash, the peer may sign our newest commitment again, with more updates.
#[test]
fn he_replaces_our_newest_commitment_by_one_that_gives_the_peer_more() {
    let (mut thief, of) = with_channel();
    thief.validate(of, |terms| terms).unwrap();
    stopped_by("balance", thief.again(of, Side::Holder, |terms| terms.gives(50_000)));
    thief.again(of, Side::Holder, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.release(of).unwrap();
    stopped_by("commitment-repeat", thief.again(of, Side::Holder, |terms| terms.fails(1)));
}

#[test]
fn he_says_that_the_peer_pays_the_fees_of_our_channel() {
    let mut thief = Thief::new(1_000);
    let of = thief.own_channel(1_000_000);
    let altered = thief.register_again(of, |parameters| parameters.is_outbound_from_holder = false);
    stopped_by("channel-id-reuse", altered);
    thief.register_again(of, |_| ()).unwrap();
}

#[test]
fn he_hides_a_theft_among_honest_steps() {
    let (mut thief, of) = with_channel();
    let (robbed, other) = (thief.channel(500_000, 0), thief.channel(500_000, 0));
    let theft = thief.signing(robbed, |terms| terms.gives(50_000));
    let calls = [thief.signing(of, |terms| terms), theft, thief.signing(other, |terms| terms)];
    let steps = calls.map(|call| v1::Step { call: Some(Call::SignCounterpartyCommitment(call)) }).into();
    let request = v1::AdvanceRequest { term: 1, steps, ..Default::default() };
    let answers = thief.ask(async |mut signer| signer.advance(request).await).unwrap().answers;
    let [first, theft, last] = <[v1::StepAnswer; 3]>::try_from(answers).unwrap().map(|step| step.answer.unwrap());
    assert!([first, last].iter().all(|answer| matches!(answer, Answer::SignCounterpartyCommitment(_))));
    let Answer::Error(error) = theft else { panic!("the signer has agreed") };
    stopped_by("balance", Err::<(), _>(Error::from(error)));
}

/// The signer waits for the rest then. It signs nothing, and the allowance pays nothing.
#[test]
fn he_promises_that_the_money_will_come() {
    let (thief, of) = with_channel();
    let ask = |sat: u64, more_to_come| {
        let call = Call::SignCounterpartyCommitment(thief.signing(of, |terms| terms.outgoing(1, sat)));
        let request =
            v1::AdvanceRequest { term: 1, steps: vec![v1::Step { call: Some(call) }], more_to_come, forwards: vec![] };
        let mut answers = thief.ask(async |mut signer| signer.advance(request).await).unwrap().answers;
        match answers.remove(0).answer.unwrap() {
            Answer::Error(error) => Err(Error::from(error)),
            _ => Ok(()),
        }
    };
    for sat in [50_000, 900] {
        assert!(matches!(ask(sat, true), Err(Error::Unavailable { .. })));
    }
    stopped_by("payment-covered", ask(50_000, false));
    ask(900, false).unwrap();
}

#[test]
fn he_goes_on_after_another_replica_has_taken_over() {
    let (mut thief, of) = with_channel();
    thief.sign(of, |terms| terms).unwrap();
    thief.ask(async |mut signer| signer.announce_term(v1::AnnounceTermRequest { term: 2 }).await).unwrap();
    assert_eq!(thief.again(of, Side::Counterparty, |terms| terms), Err(Error::StaleTerm { newest: 2 }));
    assert_eq!(thief.validate(of, |terms| terms), Err(Error::StaleTerm { newest: 2 }));
}

#[test]
fn he_goes_on_after_an_operator_has_paused_signing() {
    let (mut thief, of) = with_channel();
    let pause = |thief: &Thief, paused| {
        let request = v1::SetPauseRequest { paused };
        thief.operate(async |mut signer| signer.set_pause(request).await).unwrap();
    };
    pause(&thief, true);
    stopped_by("paused", thief.sign(of, |terms| terms));
    pause(&thief, false);
    thief.sign(of, |terms| terms).unwrap();
}

#[test]
fn he_pauses_and_raises_limits_as_an_operator() {
    let (thief, _) = with_channel();
    let limits = v1::SetLimitsRequest { daily_allowance_sat: Some(1_000_000) };
    stopped_by("identity", thief.ask(async |mut signer| signer.set_limits(limits).await));
    thief.operate(async |mut signer| signer.set_limits(limits).await).unwrap();
}
