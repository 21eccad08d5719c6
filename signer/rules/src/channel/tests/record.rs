//! Which commitments a channel's record and its ledger hold after each step.

use holdfast_proto::signer::v1;
use prost::Message;

use super::*;
use crate::ledger::{FundingSpend, Side};

const SIGN: Op = Op::SignCounterparty { funding: 0, offset: 0, content: 0, right_point: true };
const REVOKE: Op = Op::Revoke { offset: 0, right: true };
const VALIDATE: Op = Op::Validate { funding: 0, offset: 0, content: 0, valid: true };
const RELEASE: Op = Op::Release { offset: 0 };

#[test]
fn the_ledger_has_exactly_the_unrevoked_commitments() {
    let commitments = [(Side::Holder, 0), (Side::Holder, 1), (Side::Counterparty, 0), (Side::Counterparty, 1)];
    let mut dance = Dance::new();
    for (op, expected) in [
        (SIGN, [true, false, true, true]),
        (VALIDATE, [true, true, true, true]),
        (REVOKE, [true, true, false, true]),
        (RELEASE, [false, true, false, true]),
    ] {
        dance.must(op);
        assert!(dance.state.is_ledger_complete());
        for ((side, number), is_live) in commitments.into_iter().zip(expected) {
            let live = dance.state.live(commitment(u8::from(side == Side::Holder), 0, number, 0).txid);
            assert_eq!(live.map(|(_, place)| place), is_live.then_some(FundingSpend::Commitment(side, number)));
            assert_eq!(dance.state.ledger.has(side, number), is_live);
            let mut without = dance.state.clone();
            without.ledger.revoke(side, number);
            assert_eq!(without.is_ledger_complete(), !is_live);
        }
    }
}

#[test]
fn a_commitment_in_a_block_outlasts_its_revocation() {
    let mut dance = Dance::new();
    dance.state.sightings.spent = Some((100, commitment(0, 0, 0, 0).txid));
    dance.state.sightings.on_chain = Some(FundingSpend::Commitment(Side::Counterparty, 0));
    dance.must(SIGN);
    dance.must(REVOKE);
    assert!(dance.state.ledger.has(Side::Counterparty, 0));
    assert_eq!(dance.op(SIGN), Err(Rule::FundingSpent));
}

#[test]
fn p5_a_step_is_recorded_once() {
    let mut dance = Dance::new();
    let early = Op::ValidateEarly { funding: 1, offset: 0, content: 0 };
    let broadcast = Op::SignHolder { funding: 0, offset: 0, content: 0 };
    for op in [SIGN, REVOKE, VALIDATE, RELEASE, early, broadcast, Op::Close { funding: 0 }] {
        let step = op.step(&dance.state);
        let Ok(Verdict::Next(next)) = decide(&limits(), &dance.state, &step) else { panic!("{op:?} left no record") };
        assert_eq!(decide(&limits(), &next, &step), Ok(Verdict::Same), "{op:?}");
        dance.state = *next;
    }
}

#[test]
fn a_claim_needs_the_point_of_its_own_commitment() {
    let mut dance = Dance::new();
    dance.must(SIGN);
    let txid = commitment(0, 0, 0, 0).txid;
    let claim = |of| dance.ask(&Step::SignCounterpartyHtlc { funding: outpoint(0), txid, point: point_of(secret(of)) });
    assert_eq!([0, 1].map(claim), [Ok(()), Err(Rule::CommitmentNumber)]);
}

/// Version 0.8 could record a splice, and either output may still confirm.
#[test]
fn p6_a_revocation_needs_a_newer_commitment_for_each_funding_output() {
    let mut dance = Dance::new();
    let spliced = Funding { outpoint: outpoint(1), parameters: parameters(1, 0), ..dance.state.fundings[0].clone() };
    dance.state.fundings.push(spliced);
    dance.must(VALIDATE);
    assert_eq!(dance.op(RELEASE), Err(Rule::RevokeOrder));
    dance.must(Op::Validate { funding: 1, offset: -1, content: 0, valid: true });
    dance.must(RELEASE);
}

#[test]
fn without_a_known_balance_an_operator_confirms_the_peers_share() {
    let sound = Dance::new().state;
    let lost = ChannelState { lost: true, ..sound.clone() };
    let old = ChannelState { ledger: Default::default(), ..sound.clone() };
    for (state, sat, is_allowed) in
        [(&sound, 6, true), (&lost, 0, true), (&lost, 5, true), (&lost, 6, false), (&old, 5, true), (&old, 6, false)]
    {
        let result = close::check_share(state, &|pass| pass.msat == 5000, &bitcoin::OutPoint::null(), sat);
        assert_eq!(result.is_ok(), is_allowed, "{sat}sat");
    }
    let mut dance = Dance { state: lost };
    assert_eq!([SIGN, Op::Close { funding: 0 }].map(|op| dance.op(op)), [Err(Rule::GuardBehind), Ok(())]);
}

#[test]
fn a_new_funding_output_must_keep_the_limits() {
    for (index, for_counterparty, for_holder, expected) in [
        (0, 72, 2016, None),
        (0, 71, 2016, Some(Rule::ContestDelay)),
        (0, 72, 2017, Some(Rule::ContestDelay)),
        (1, 72, 2016, Some(Rule::FundingScript)),
    ] {
        let delays = Delays { for_counterparty, for_holder };
        let step = Step::Register {
            funding: outpoint(index),
            parameters: parameters(index, 0),
            delays,
            paid_msat: 0,
            early: None,
        };
        let refusal = decide(&RulesConfig::default(), &ChannelState::default(), &step).err();
        assert_eq!(refusal.map(|refusal| refusal.rule), expected, "{delays:?}");
    }
}

fn registered(parameters: &v1::ChannelParameters) -> ChannelState {
    let mut state = Dance::new().state;
    state.fundings[0].parameters.encoded = parameters.encode_to_vec();
    state
}

#[test]
fn the_signer_is_never_both_ends_of_a_channel() {
    // Each end has a funding key and a revocation basepoint.
    let between = |ours: [u8; 2], theirs: [u8; 2]| {
        let mut parameters = v1::ChannelParameters::default();
        for (keys, bytes) in [(&mut parameters.holder_pubkeys, ours), (&mut parameters.counterparty_pubkeys, theirs)] {
            let keys = keys.get_or_insert_default();
            [keys.funding_pubkey, keys.revocation_basepoint] = bytes.map(|byte| vec![byte]);
        }
        parameters
    };
    let known = [registered(&between([1, 2], [3, 4]))];
    for (output, theirs, is_allowed) in
        [(0, [5, 6], true), (0, [3, 6], false), (0, [5, 4], false), (0, [1, 2], false), (1, [1, 2], true)]
    {
        let result = funding::check_other_end(known.iter(), outpoint(output), &between([3, 4], theirs));
        assert_eq!(result.is_ok(), is_allowed, "{theirs:?} on output {output}");
    }
}

#[test]
fn a_registered_channel_knows_its_type() {
    for (kind, has_anchors) in [(v1::ChannelType::AnchorsZeroFeeHtlc, true), (v1::ChannelType::StaticRemoteKey, false)]
    {
        let state = registered(&v1::ChannelParameters { channel_type: kind.into(), ..Default::default() });
        assert_eq!((state.known(), state.has_anchors()), (true, has_anchors));
    }
    assert!(!ChannelState::default().known());
}

#[test]
fn stored_secrets_are_up_to_49_whole_slots_and_are_never_printed() {
    for (bytes, is_valid) in [(39, false), (40, true), (49 * 40, true), (50 * 40, false)] {
        let secrets = postcard::from_bytes::<RevealedSecrets>(&postcard::to_vec(&vec![7u8; bytes]).unwrap());
        let printed = secrets.ok().map(|secrets| format!("{secrets:?}"));
        assert_eq!(printed.as_deref(), is_valid.then_some("RevealedSecrets"), "{bytes} bytes");
    }
}
