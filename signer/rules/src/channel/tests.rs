//! Tests the rules against a model that remembers every answer ever given.

mod promises;
mod record;

use crate as rules;

use proptest::{collection::vec, prelude::*, strategy::ValueTree};

use self::promises::{Promises, commitment, countersigned, money, outpoint, parameters, point_of, secret};
use super::{close::Payee, verdict::after, *};
use crate::Rule;

fn limits() -> RulesConfig {
    RulesConfig::default()
}

/// The adversary's next request. Numbers are relative to the next valid one, so that random runs make progress.
#[derive(Clone, Debug)]
enum Op {
    Register { funding: u8, variant: u8, early: Option<(i8, bool)> },
    SignCounterparty { funding: u8, offset: i8, content: u8, right_point: bool },
    Revoke { offset: i8, right: bool },
    Validate { funding: u8, offset: i8, content: u8, valid: bool },
    ValidateEarly { funding: u8, offset: i8, content: u8 },
    Release { offset: i8 },
    SignHolder { funding: u8, offset: i8, content: u8 },
    SignHolderHtlc { funding: u8, offset: i8, content: u8 },
    Close { funding: u8 },
}

fn op() -> impl Strategy<Value = Op> {
    let offset = || prop_oneof![10 => Just(0i8), 1 => -3..=3i8];
    let funding = || prop_oneof![6 => Just(0u8), 1 => 0..4u8];
    let content = || prop_oneof![6 => Just(0u8), 1 => 0..3u8];
    let mostly = || prop_oneof![9 => Just(true), 1 => Just(false)];
    prop_oneof![
        3 => (funding(), content(), proptest::option::weighted(0.2, (offset(), mostly())))
            .prop_map(|(funding, variant, early)| Op::Register { funding, variant, early }),
        20 => (funding(), offset(), content(), mostly())
            .prop_map(|(funding, offset, content, right_point)| Op::SignCounterparty { funding, offset, content, right_point }),
        20 => (offset(), mostly()).prop_map(|(offset, right)| Op::Revoke { offset, right }),
        20 => (funding(), offset(), content(), mostly())
            .prop_map(|(funding, offset, content, valid)| Op::Validate { funding, offset, content, valid }),
        1 => (funding(), offset(), content())
            .prop_map(|(funding, offset, content)| Op::ValidateEarly { funding, offset, content }),
        20 => offset().prop_map(|offset| Op::Release { offset }),
        1 => (funding(), offset(), content())
            .prop_map(|(funding, offset, content)| Op::SignHolder { funding, offset, content }),
        1 => (funding(), offset(), content())
            .prop_map(|(funding, offset, content)| Op::SignHolderHtlc { funding, offset, content }),
        1 => funding().prop_map(|funding| Op::Close { funding }),
    ]
}

fn shifted(base: u64, offset: i8) -> u64 {
    base.saturating_add_signed(offset.into())
}

impl Op {
    fn step(&self, state: &ChannelState) -> Step {
        match *self {
            Op::Register { funding, variant, early } => Step::Register {
                funding: outpoint(funding),
                parameters: parameters(funding, variant),
                delays: Delays { for_counterparty: 144, for_holder: 144 },
                paid_msat: 0,
                early: early.map(|(offset, valid)| {
                    countersigned(funding, shifted(after(state.holder.newest), offset), 0, valid)
                }),
            },
            Op::SignCounterparty { funding, offset, content, right_point } => {
                let number = shifted(after(state.counterparty.newest), offset);
                let of = if right_point { number } else { number + 7 };
                Step::SignCounterparty {
                    funding: outpoint(funding),
                    number,
                    point: point_of(secret(of)),
                    commitment: commitment(0, funding, number, content),
                    money: money(usize::from(content == 2)),
                }
            }
            Op::Revoke { offset, right } => {
                let number = shifted(after(state.counterparty.revoked), offset);
                let secret = if right { secret(number) } else { [9; 32] };
                Step::CounterpartyRevokes { number, secret, point: point_of(secret) }
            }
            Op::Validate { funding, offset, content, valid } => {
                let number = shifted(after(state.holder.newest), offset);
                Step::Validate {
                    funding: outpoint(funding),
                    commitment: countersigned(funding, number, content, valid),
                }
            }
            Op::ValidateEarly { funding, offset, content } => Step::ValidateEarly {
                early: Early { funding: outpoint(funding), encoded: vec![funding, content] },
                number: shifted(after(state.holder.newest), offset),
                htlcs: 0,
                signatures: 0,
            },
            Op::Release { offset } => Step::ReleaseSecret { number: shifted(after(state.holder.revoked), offset) },
            Op::SignHolder { funding, offset, content } => {
                let number = shifted(after(state.holder.revoked), offset);
                Step::SignHolder {
                    funding: outpoint(funding),
                    number,
                    content: commitment(1, funding, number, content).content,
                }
            }
            Op::SignHolderHtlc { funding, offset, content } => {
                let number = shifted(after(state.holder.revoked), offset);
                Step::SignHolderHtlc {
                    funding: outpoint(funding),
                    number,
                    txid: commitment(1, funding, number, content).txid,
                }
            }
            Op::Close { funding } => {
                Step::SignClose { funding: outpoint(funding), payee: Payee::Holder, money: money(0) }
            }
        }
    }
}

fn drive(ops: &[(Op, bool)]) -> (ChannelState, Promises, usize) {
    let (mut state, mut model, mut answered) = (ChannelState::default(), Promises::default(), 0);
    let limits = limits();
    for (op, written) in ops {
        let step = op.step(&state);
        let Ok(verdict) = decide(&limits, &state, &step) else { continue };
        if let Verdict::Next(next) = verdict {
            if !written {
                // The record could not be made durable: nothing changed and nobody got an answer.
                continue;
            }
            assert_eq!(decide(&limits, &next, &step), Ok(Verdict::Same), "{step:?} asked again");
            state = *next;
        }
        model.answered(&step);
        answered += 1;
    }
    (state, model, answered)
}

proptest! {
    // 256 runs; more with PROPTEST_CASES.
    #[test]
    fn p5_p6_no_order_of_requests_breaks_a_promise(
        ops in vec((op(), prop_oneof![12 => Just(true), 1 => Just(false)]), 0..800),
    ) {
        let first = (Op::Register { funding: 0, variant: 0, early: None }, true);
        let ops = [vec![first], ops].concat();
        let (state, model, _) = drive(&ops);
        // The record stays small, and survives its encoding.
        prop_assert!(state.fundings.iter().all(|funding| funding.counterparty.len() <= 3 && funding.holder.len() <= 2));
        let encoded = postcard::to_vec(&state).unwrap();
        prop_assert_eq!(postcard::from_bytes::<ChannelState>(&encoded).unwrap(), state);
        let _ = model;
    }
}

/// Random runs prove nothing unless they reach deep states.
#[test]
fn random_runs_reach_deep_states() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let (mut most_revoked, mut closes, mut signed) = (0, 0, 0);
    for _ in 0..150 {
        let strategy = vec(op(), 250);
        let ops = strategy.new_tree(&mut runner).unwrap().current();
        let first = (Op::Register { funding: 0, variant: 0, early: None }, true);
        let ops = [vec![first], ops.into_iter().map(|op| (op, true)).collect()].concat();
        let (_, model, _) = drive(&ops);
        most_revoked = most_revoked.max(model.released.len()).max(model.counterparty_revoked.len());
        closes += usize::from(model.closed);
        signed += usize::from(!model.signed.is_empty());
    }
    assert!(most_revoked > 15, "at most {most_revoked} revocations");
    assert!(closes > 10 && signed > 10, "{closes} closes, {signed} signed");
}

/// An honest channel: one side moves after the other.
struct Dance {
    state: ChannelState,
}

impl Dance {
    fn new() -> Self {
        let mut dance = Self { state: ChannelState::default() };
        dance.must(Op::Register { funding: 0, variant: 0, early: None });
        dance.must(Op::SignCounterparty { funding: 0, offset: 0, content: 0, right_point: true });
        dance.must(Op::Validate { funding: 0, offset: 0, content: 0, valid: true });
        dance
    }

    fn ask(&mut self, step: &Step) -> Result<(), Rule> {
        match decide(&limits(), &self.state, step) {
            Ok(Verdict::Same) => Ok(()),
            Ok(Verdict::Next(next)) => {
                self.state = *next;
                Ok(())
            }
            Err(refusal) => Err(refusal.rule),
        }
    }

    fn op(&mut self, op: Op) -> Result<(), Rule> {
        let step = op.step(&self.state);
        self.ask(&step)
    }

    fn must(&mut self, op: Op) {
        let shown = format!("{op:?}");
        assert_eq!(self.op(op), Ok(()), "{shown}");
    }

    /// Both sides move on by one commitment.
    fn round(&mut self, funding: u8) {
        self.must(Op::SignCounterparty { funding, offset: 0, content: 0, right_point: true });
        self.must(Op::Revoke { offset: 0, right: true });
        self.must(Op::Validate { funding, offset: 0, content: 0, valid: true });
        self.must(Op::Release { offset: 0 });
    }
}

#[test]
fn an_honest_channel_is_never_refused() {
    let mut dance = Dance::new();
    for _ in 0..2000 {
        dance.round(0);
    }
    // LDK may ask for the newest or, from a monitor that is behind, for the one before while it is not revoked.
    dance.must(Op::Validate { funding: 0, offset: 0, content: 0, valid: true });
    dance.must(Op::SignHolder { funding: 0, offset: 1, content: 0 });
    dance.must(Op::SignHolder { funding: 0, offset: 0, content: 0 });
    assert_eq!(dance.op(Op::Release { offset: 0 }), Err(Rule::RevokeSigned));
}

#[test]
fn each_broken_rule_is_named() {
    use Op::*;
    let refused = |ops: Vec<Op>, op: Op, rule: Rule| {
        let mut dance = Dance::new();
        dance.round(0);
        for op in ops {
            dance.must(op);
        }
        let shown = format!("{op:?}");
        assert_eq!(dance.op(op), Err(rule), "{shown}");
    };
    let sign = |offset, content| SignCounterparty { funding: 0, offset, content, right_point: true };
    let validate = |offset, content| Validate { funding: 0, offset, content, valid: true };

    refused(vec![], Register { funding: 0, variant: 1, early: None }, Rule::ChannelIdReuse);
    refused(vec![], Register { funding: 1, variant: 0, early: None }, Rule::FundingScript);
    refused(vec![], Register { funding: 3, variant: 0, early: None }, Rule::ChannelIdReuse);
    refused(vec![], sign(-1, 1), Rule::CommitmentRepeat);
    refused(vec![], sign(-2, 0), Rule::CommitmentNumber);
    refused(vec![], sign(1, 0), Rule::CommitmentNumber);
    refused(vec![sign(0, 0)], sign(0, 0), Rule::CommitmentNumber);
    refused(vec![], Revoke { offset: 0, right: true }, Rule::CommitmentNumber);
    refused(vec![sign(0, 0)], Revoke { offset: 0, right: false }, Rule::CommitmentNumber);
    refused(vec![sign(0, 0)], Revoke { offset: -1, right: false }, Rule::CommitmentNumber);
    refused(vec![], Validate { funding: 0, offset: 0, content: 0, valid: false }, Rule::HolderCountersigned);
    refused(vec![], validate(-2, 0), Rule::HolderRevoked);
    refused(vec![], validate(-1, 1), Rule::CommitmentRepeat);
    refused(vec![], validate(1, 0), Rule::CommitmentNumber);
    refused(vec![validate(0, 0)], validate(0, 0), Rule::CommitmentNumber);
    refused(vec![], Release { offset: 0 }, Rule::RevokeOrder);
    refused(vec![validate(0, 0)], Release { offset: 1 }, Rule::RevokeOrder);
    refused(vec![], SignHolder { funding: 0, offset: -1, content: 0 }, Rule::HolderRevoked);
    refused(vec![], SignHolder { funding: 0, offset: 1, content: 0 }, Rule::HolderCountersigned);
    refused(vec![], SignHolder { funding: 0, offset: 0, content: 1 }, Rule::HolderCountersigned);
    let signed = vec![validate(0, 0), SignHolder { funding: 0, offset: 0, content: 0 }];
    refused(signed, Release { offset: 0 }, Rule::RevokeSigned);
    let signed = vec![validate(0, 0), SignHolderHtlc { funding: 0, offset: 0, content: 0 }];
    refused(signed, Release { offset: 0 }, Rule::RevokeSigned);
    refused(vec![validate(0, 0), Close { funding: 0 }], Release { offset: 0 }, Rule::RevokeSigned);
    refused(vec![Close { funding: 0 }], sign(0, 0), Rule::CloseHtlcs);

    // A holder commitment may be replaced until the secret of its predecessor is released, and not after.
    let mut dance = Dance::new();
    dance.must(validate(0, 0));
    dance.must(validate(-1, 1));
    dance.must(Release { offset: 0 });
    assert_eq!(dance.op(validate(-1, 0)), Err(Rule::CommitmentRepeat));
}

/// The node would accept a decoy's secret for the first commitment, and so a payment that the peer can take back.
#[test]
fn p4_no_point_serves_two_commitments_of_the_peer() {
    let mut dance = Dance::new();
    let second = |point| Step::SignCounterparty {
        funding: outpoint(0),
        number: 1,
        point,
        commitment: commitment(0, 0, 1, 0),
        money: money(0),
    };
    assert_eq!(dance.ask(&second(point_of(secret(0)))), Err(Rule::CommitmentNumber));
    assert_eq!(dance.ask(&second(point_of(secret(1)))), Ok(()));
}

#[test]
fn numbers_begin_at_zero() {
    let mut dance = Dance { state: ChannelState::default() };
    dance.must(Op::Register { funding: 0, variant: 0, early: None });
    let sign = |offset| Op::SignCounterparty { funding: 0, offset, content: 0, right_point: true };
    let validate = |offset| Op::Validate { funding: 0, offset, content: 0, valid: true };
    assert_eq!(dance.op(sign(1)), Err(Rule::CommitmentNumber));
    assert_eq!(dance.op(validate(1)), Err(Rule::CommitmentNumber));
    dance.must(sign(0));
    dance.must(validate(0));
}

#[test]
fn the_first_commitment_has_no_htlcs() {
    let mut dance = Dance { state: ChannelState::default() };
    dance.must(Op::Register { funding: 0, variant: 0, early: None });
    let with_htlcs = Op::SignCounterparty { funding: 0, offset: 0, content: 2, right_point: true };
    assert_eq!(dance.op(with_htlcs), Err(Rule::FirstCommitment));
    let commitment = Countersigned { money: money(1), ..countersigned(0, 0, 0, true) };
    assert_eq!(dance.ask(&Step::Validate { funding: outpoint(0), commitment }), Err(Rule::FirstCommitment));
}

#[test]
fn an_early_commitment_takes_effect_at_registration() {
    let early = Op::ValidateEarly { funding: 0, offset: 0, content: 0 };
    let mut dance = Dance { state: ChannelState::default() };
    dance.must(early.clone());
    dance.must(early.clone());
    assert_eq!(dance.state.holder.newest, None);
    assert!(dance.op(Op::Release { offset: 0 }).is_err());
    let wrong = Op::Register { funding: 0, variant: 0, early: Some((0, false)) };
    assert_eq!(dance.op(wrong), Err(Rule::HolderCountersigned));
    dance.must(Op::Register { funding: 0, variant: 0, early: Some((0, true)) });
    assert_eq!((dance.state.holder.newest, &dance.state.holder.early), (Some(0), &None));
    dance.must(Op::SignHolder { funding: 0, offset: 0, content: 0 });
}

#[test]
fn claims_spend_only_commitments_that_are_known_and_unrevoked() {
    let mut dance = Dance::new();
    dance.round(0);
    dance.round(0);
    let htlc = |number| Step::SignCounterpartyHtlc {
        funding: outpoint(0),
        txid: commitment(0, 0, number, 0).txid,
        point: point_of(secret(number)),
    };
    assert_eq!(dance.ask(&htlc(2)), Ok(()));
    // A peer that revokes a commitment after broadcasting it does not stop us from claiming its HTLCs...
    assert_eq!(dance.ask(&htlc(1)), Ok(()));
    // ... and gets no new signature on it.
    let revoked = Op::SignCounterparty { funding: 0, offset: -2, content: 0, right_point: true };
    assert_eq!(dance.op(revoked), Err(Rule::CommitmentNumber));
    assert_eq!(dance.ask(&htlc(0)), Err(Rule::CommitmentNumber));
    assert_eq!(dance.ask(&htlc(3)), Err(Rule::CommitmentNumber));
    let anchor = |number| Step::SignAnchor { funding: outpoint(0), txid: commitment(1, 0, number, 0).txid };
    assert_eq!(dance.ask(&anchor(2)), Ok(()));
    assert_eq!(dance.ask(&anchor(1)), Err(Rule::HolderCountersigned));
}
