//! Calls about commitments that share a round trip.

use std::{sync::Arc, time::Duration};

use bitcoin::secp256k1::SecretKey;
use holdfast_proto::{Message, lightning::htlc_to_wire};
use holdfast_signer_client::{
    Ask, Destinations, NewCommitment, RemoteKeys, Steps, Transport,
    v1::{self, step::Call},
};
use lightning::{
    ln::chan_utils::HTLCOutputInCommitment,
    sign::{ChannelSigner, ecdsa::EcdsaChannelSigner},
    types::{features::ChannelTypeFeatures, payment::PaymentHash},
};

use super::fixture::{Channel, PREIMAGE, ldk_number};
use crate::signer::{InProcess, TERM, keys, options};

/// A channel whose funding is registered and whose first commitments are signed, over a client that shares trips.
fn channel(keys: &RemoteKeys, id: u8) -> Channel {
    let channel = Channel::new(keys, id, ChannelTypeFeatures::anchors_zero_htlc_fee_and_dependencies());
    channel.sign_counterparty(0);
    channel.validate_holder(0);
    channel
}

fn setup() -> (Arc<InProcess>, RemoteKeys, Arc<Steps>) {
    let signer = InProcess::new();
    let keys = keys(&signer);
    let steps = keys.share_trips(&[]).unwrap();
    (signer, keys, steps)
}

/// An HTLC that is too small for an output.
fn trimmed() -> HTLCOutputInCommitment {
    let payment_hash = PaymentHash([5; 32]);
    HTLCOutputInCommitment {
        offered: true,
        amount_msat: 3000,
        cltv_expiry: 500,
        payment_hash,
        transaction_output_index: None,
    }
}

/// What LDK asks after a commit with a new commitment on each side.
fn asks(channel: &Channel) -> [Ask; 2] {
    let new = |transaction, claimed| NewCommitment { transaction, trimmed: vec![trimmed()], claimed };
    let ours = (*channel.holder_commitment(1)).clone();
    [Ask::Revocation(new(ours, vec![])), Ask::Signatures(new(channel.counterparty_commitment(1), vec![PREIMAGE]))]
}

/// Commits monitor updates, and fetches what LDK asks after them.
fn commit(steps: &Steps, asks: &[Ask]) {
    steps.facts(asks);
    steps.fetch(asks);
}

/// The calls in some `Advance` requests, in their order.
fn calls(requests: Vec<v1::AdvanceRequest>) -> Vec<Call> {
    requests.into_iter().flat_map(|request| request.steps).map(|step| step.call.unwrap()).collect()
}

fn is_fact(call: &Call) -> bool {
    matches!(call, Call::ValidateHolderCommitment(_) | Call::ValidateCounterpartyRevocation(_))
}

fn revoke(channel: &Channel) {
    let released = channel.remote.release_commitment_secret(ldk_number(0)).unwrap();
    assert_eq!(released, channel.local.release_commitment_secret(ldk_number(0)).unwrap());
}

fn sign(channel: &Channel) {
    let built = channel.counterparty_commitment(1);
    let sign = |signer: &dyn EcdsaChannelSigner| {
        signer.sign_counterparty_commitment(&channel.parameters, &built, vec![], vec![PREIMAGE], &channel.secp).unwrap()
    };
    assert_eq!(sign(&channel.remote), sign(&channel.local));
}

#[test]
fn what_ldk_has_verified_waits_for_the_next_call() {
    let (signer, keys, steps) = setup();
    let channel = channel(&keys, 1);
    assert!(steps.facts(&[]).is_empty(), "the first commitment does not wait");
    channel.validate_holder(1);
    signer.calls();
    revoke(&channel);
    assert_eq!(signer.calls(), ["advance"]);
    sign(&channel);
    channel.remote.validate_counterparty_revocation(ldk_number(0), &channel.their_secret(0)).unwrap();
    assert_eq!(signer.calls(), ["sign_counterparty_commitment"]);
    // Other calls cannot carry it, so it goes before them.
    let commitment = channel.holder_commitment(1);
    channel.remote.sign_holder_commitment(&channel.parameters, &commitment, &channel.secp).unwrap();
    assert_eq!(signer.calls(), ["advance", "sign_holder_commitment"]);
    assert!(steps.facts(&[]).is_empty());
}

#[test]
fn one_call_fetches_what_ldk_will_ask_about_all_channels() {
    let (signer, keys, steps) = setup();
    let channels = [1, 2, 3].map(|id| channel(&keys, id));
    channels.iter().for_each(|channel| channel.validate_holder(1));
    let asks: Vec<Ask> = channels.iter().flat_map(asks).collect();
    signer.calls();
    commit(&steps, &asks);
    assert_eq!(signer.calls(), ["advance"]);
    for channel in &channels {
        sign(channel);
        revoke(channel);
    }
    assert!(signer.calls().is_empty());
    // An answer is used once. After that, LDK is repeating itself, and the signer should know.
    sign(&channels[0]);
    assert_eq!(signer.calls(), ["sign_counterparty_commitment"]);
    steps.fetch(&[]);
    assert!(signer.calls().is_empty(), "there is nothing to ask");
}

#[test]
fn the_signer_hears_of_htlcs_without_an_output() {
    let (signer, keys, steps) = setup();
    let [one, other] = [1, 2].map(|id| channel(&keys, id));
    one.validate_holder(1);
    other.validate_holder(1);
    signer.advances();
    commit(&steps, &asks(&one));
    // LDK has not listed the HTLCs of the other channel yet.
    let told = calls(signer.advances());
    let [Call::ValidateHolderCommitment(ours), _, Call::SignCounterpartyCommitment(theirs)] = &told[..] else {
        panic!("{told:?}");
    };
    assert_eq!(ours.channel.as_ref().unwrap().channel_keys_id, one.keys_id);
    for commitment in [&ours.commitment, &theirs.commitment] {
        assert_eq!(commitment.as_ref().unwrap().trimmed, [htlc_to_wire(&trimmed())]);
    }
    assert_eq!(theirs.inbound_htlc_preimages, [PREIMAGE.0]);

    // The next leader needs the list as well.
    let stored = calls(vec![v1::AdvanceRequest::decode(&steps.facts(&asks(&other))[..]).unwrap()]);
    let [Call::ValidateHolderCommitment(ours)] = &stored[..] else { panic!("one fact is left: {stored:?}") };
    assert_eq!(ours.commitment.as_ref().unwrap().trimmed, [htlc_to_wire(&trimmed())]);
}

/// A payment may leave through one channel only after the signer knows that it came in through another.
#[test]
fn the_signer_hears_all_facts_before_the_first_question() {
    let (signer, keys, steps) = setup();
    let channels: Vec<_> = (1..=50).map(|id| channel(&keys, id)).collect();
    channels.iter().for_each(|channel| channel.validate_holder(1));
    let asks: Vec<Ask> = channels.iter().flat_map(asks).collect();
    signer.advances();
    commit(&steps, &asks);
    let requests = signer.advances();
    assert!(requests.len() > 1 && requests.iter().all(|request| !request.more_to_come));
    let calls = calls(requests);
    assert_eq!(calls.len(), 3 * channels.len());
    assert!(calls[..channels.len()].iter().all(is_fact) && !calls[channels.len()..].iter().any(is_fact));

    // The same is true for LDK's own call.
    let [one, other] = [&channels[0], &channels[1]];
    other.remote.validate_counterparty_revocation(ldk_number(0), &other.their_secret(0)).unwrap();
    one.remote.validate_counterparty_revocation(ldk_number(0), &one.their_secret(0)).unwrap();
    signer.calls();
    sign(one);
    assert!(signer.calls().is_empty(), "the answer was here");
    sign(one);
    assert_eq!(signer.calls(), ["advance"; 2], "the other channel's fact goes first");
}

#[test]
fn no_payment_is_refused_while_the_signer_lacks_blocks() {
    let (signer, keys, _steps) = setup();
    let channel = channel(&keys, 1);
    let next = channel.counterparty_commitment(1);
    let sign =
        || channel.remote.sign_counterparty_commitment(&channel.parameters, &next, vec![], vec![], &channel.secp);
    keys.set_blocks_pending(true);
    signer.advances();
    // The blocks may cover the payment, so the allowance does not pay for it yet.
    assert!(sign().is_err() && keys.take_deferred());
    let requests = signer.advances();
    assert!(requests.len() == 1 && requests[0].more_to_come, "LDK must not wait for a block: {requests:?}");
    let refusals = || signer.get_status(v1::GetStatusRequest {}).unwrap().refusals.into_values().sum::<u64>();
    assert_eq!(refusals(), 0);

    keys.set_blocks_pending(false);
    signer.allow(0);
    assert!(sign().is_err() && keys.take_deferred());
    assert_eq!(refusals(), 1);
    signer.allow(1_000_000);
    assert!(sign().is_ok() && !keys.take_deferred());
}

#[test]
fn the_next_leader_tells_what_the_last_one_did_not() {
    let (signer, keys, steps) = setup();
    let before = channel(&keys, 1);
    before.validate_holder(1);
    let stored = steps.facts(&[]);
    let lead = |term, stored: &[u8]| {
        signer.announce_term(v1::AnnounceTermRequest { term }).unwrap();
        let keys = RemoteKeys::over(signer.clone(), options(Duration::from_secs(5)), term, Destinations::Signer);
        let keys = keys.unwrap();
        keys.share_trips(stored).unwrap();
        Channel::new(&keys, 1, before.parameters.channel_type_features.clone())
    };
    let forgetful = lead(TERM + 1, &[]);
    assert!(forgetful.remote.release_commitment_secret(ldk_number(0)).is_err(), "commitment 1 is unknown");
    revoke(&lead(TERM + 2, &stored));
    // The record may be older than the signer's answers.
    revoke(&lead(TERM + 3, &stored));
    assert!(keys.share_trips(b"no facts").is_err());
}

#[test]
fn p6_the_records_of_many_channels_take_few_calls() {
    let (signer, keys, steps) = setup();
    let (used, new) = (channel(&keys, 1), channel(&keys, 2));
    used.validate_holder(1);
    commit(&steps, &asks(&used));
    let ids: Vec<_> = [new.keys_id, used.keys_id, [99; 32]].into_iter().cycle().take(260).collect();
    let singly: Vec<_> = ids.iter().map(|id| keys.expected_state(*id).unwrap()).collect();
    assert!(singly[0].known && singly[1].holder_revoked_point.is_some() && !singly[2].known);
    signer.calls();
    assert_eq!(keys.expected_states(&ids).unwrap(), singly);
    assert_eq!(signer.calls().iter().filter(|call| **call == "get_channel_state").count(), 2);
}

/// LDK may hold a monitor update back, and does not repeat one that is stored.
#[test]
fn the_next_leader_lists_htlcs_without_an_output() {
    let (signer, keys, steps) = setup();
    let before = channel(&keys, 1);
    before.validate_holder(1);
    let [ours, theirs] = asks(&before);
    let stored = steps.facts(&[theirs]);

    let term = TERM + 1;
    signer.announce_term(v1::AnnounceTermRequest { term }).unwrap();
    let keys = RemoteKeys::over(signer.clone(), options(Duration::from_secs(5)), term, Destinations::Signer).unwrap();
    signer.advances();
    let steps = keys.share_trips(&stored).unwrap();
    assert!(signer.advances().is_empty(), "our commitment waits for its list");
    assert_eq!(keys.channel_state(before.keys_id).unwrap().holder_number, Some(0));
    assert_eq!(keys.expected_states(&[before.keys_id]).unwrap()[0].holder_number, Some(1));

    steps.expect(&[ours]);
    sign(&Channel::new(&keys, 1, before.parameters.channel_type_features.clone()));
    let told = calls(signer.advances());
    let [Call::ValidateHolderCommitment(ours), Call::SignCounterpartyCommitment(theirs)] = &told[..] else {
        panic!("{told:?}");
    };
    for commitment in [&ours.commitment, &theirs.commitment] {
        assert_eq!(commitment.as_ref().unwrap().trimmed, [htlc_to_wire(&trimmed())]);
    }
    assert!(steps.facts(&[]).is_empty());
}

#[test]
fn a_commitment_of_ours_that_no_pass_can_save_leaves_the_one_before() {
    let (signer, keys, steps) = setup();
    let channel = channel(&keys, 1);
    let funding = channel.parameters.funding_outpoint.unwrap();
    assert!(keys.sign_accepted_commitment(&funding).unwrap().is_none());
    channel.validate_holder(1);
    let (refused, large) =
        (channel.holder_commitment(1), HTLCOutputInCommitment { amount_msat: 5_000_000, ..trimmed() });
    commit(
        &steps,
        &[Ask::Revocation(NewCommitment { transaction: (*refused).clone(), trimmed: vec![large], claimed: vec![] })],
    );
    assert!(channel.remote.sign_holder_commitment(&channel.parameters, &refused, &channel.secp).is_err());

    let term = TERM + 1;
    signer.announce_term(v1::AnnounceTermRequest { term }).unwrap();
    let keys = RemoteKeys::over(signer.clone(), options(Duration::from_secs(5)), term, Destinations::Signer).unwrap();
    let steps = keys.share_trips(&steps.facts(&[])).unwrap();
    let refusal = keys.refusal(&funding).unwrap().to_string();
    assert!(refusal.contains("large enough for an output"), "{refusal}");
    let accepted = keys.sign_accepted_commitment(&funding).unwrap().unwrap();
    assert_eq!(accepted.transaction.compute_txid(), channel.holder_commitment(0).trust().txid());
    assert_eq!(keys.channel_state(channel.keys_id).unwrap().holder_signed, Some(0));
    steps.forget(&funding);
    assert!(steps.facts(&[]).is_empty());
}

#[test]
fn the_signer_checks_what_ldk_has_verified() {
    let (_signer, keys, steps) = setup();
    let channel = channel(&keys, 1);
    sign(&channel);
    let wrong = SecretKey::from_slice(&[5; 32]).unwrap();
    channel.remote.validate_counterparty_revocation(ldk_number(0), &wrong).unwrap();
    let next = channel.counterparty_commitment(2);
    let signed = channel.remote.sign_counterparty_commitment(&channel.parameters, &next, vec![], vec![], &channel.secp);
    assert!(signed.is_err(), "commitment 0 is not revoked");
    assert!(steps.facts(&[]).is_empty(), "a refused fact is not repeated");
}

#[test]
fn a_pause_leaves_the_questions_to_ldk() {
    let (signer, keys, steps) = setup();
    let channel = channel(&keys, 1);
    channel.validate_holder(1);
    signer.calls();
    signer.pause(true);
    commit(&steps, &asks(&channel));
    assert!(!steps.facts(&[]).is_empty(), "this commitment costs us money, so it waits too");
    signer.pause(false);
    revoke(&channel);
    assert_eq!(signer.calls(), ["advance", "advance"]);
    sign(&channel);
    assert!(steps.facts(&[]).is_empty());
}

#[test]
fn a_pause_stops_no_fact_that_costs_nothing() {
    let (signer, keys, steps) = setup();
    let channel = channel(&keys, 1);
    sign(&channel);
    signer.pause(true);
    channel.remote.validate_counterparty_revocation(ldk_number(0), &channel.their_secret(0)).unwrap();
    assert!(!steps.facts(&[]).is_empty());
    keys.release([0; 32]).unwrap();
    assert!(steps.facts(&[]).is_empty());
}

#[test]
fn payments_are_released_together() {
    let (signer, keys, _) = setup();
    let hashes: Vec<_> = (0..66_u8).map(|byte| [byte; 32]).collect();
    signer.calls();
    keys.release_all(&hashes).unwrap();
    assert_eq!(signer.calls(), ["release"; 2]);
}

#[test]
fn a_commitment_of_ours_that_exceeds_a_limit_waits_for_an_operator() {
    let (signer, keys, steps) = setup();
    let channel = channel(&keys, 1);
    signer.allow(0);
    channel.validate_holder(1);
    commit(&steps, &asks(&channel));
    assert!(channel.remote.release_commitment_secret(ldk_number(0)).is_err() && keys.take_deferred());
    assert!(!steps.facts(&[]).is_empty(), "the next leader needs it too");
    let funding = channel.parameters.funding_outpoint.unwrap();
    assert!(keys.refusal(&funding).is_some());
    signer.allow(1_000_000);
    revoke(&channel);
    sign(&channel);
    assert!(keys.refusal(&funding).is_none());
    assert!(steps.facts(&[]).is_empty());
}

#[test]
fn a_commitment_that_no_pass_can_save_hides_no_revocation_from_the_signer() {
    let (_signer, keys, steps) = setup();
    let channel = channel(&keys, 1);
    sign(&channel);
    channel.validate_holder(1);
    let transaction = (*channel.holder_commitment(1)).clone();
    let trimmed = vec![HTLCOutputInCommitment { amount_msat: 5_000_000, ..trimmed() }];
    commit(&steps, &[Ask::Revocation(NewCommitment { transaction, trimmed, claimed: vec![] })]);
    channel.remote.validate_counterparty_revocation(ldk_number(0), &channel.their_secret(0)).unwrap();
    // This call tells the channel's facts first.
    let refused = channel.holder_commitment(1);
    assert!(channel.remote.sign_holder_commitment(&channel.parameters, &refused, &channel.secp).is_err());
    assert_eq!(keys.channel_state(channel.keys_id).unwrap().counterparty_revoked, Some(0));
    assert!(channel.remote.release_commitment_secret(ldk_number(0)).is_err());
}
