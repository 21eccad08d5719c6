//! The outcome of a permitted step, and checks that the rules of both sides' commitments share.

use super::state::{ChannelState, Funding, FundingOutpoint};
use crate::{
    Refusal, Rule,
    ledger::{FundingSpend, Money},
};

/// The change that must be durable before a permitted step is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No change: the step was permitted before, or it needs no record.
    Same,
    Next(Box<ChannelState>),
}

pub(super) fn next(state: &ChannelState, change: impl FnOnce(&mut ChannelState)) -> Result<Verdict, Refusal> {
    let mut next = Box::new(state.clone());
    change(&mut next);
    Ok(Verdict::Next(next))
}

/// Records the money of a commitment or a close. The ledger cannot follow a splice.
pub(super) fn record(state: &mut ChannelState, place: FundingSpend, money: &Money) {
    state.closing.note(money);
    if let [_] = state.fundings[..] {
        state.ledger.commit(place, money);
    }
}

/// The record of a funding output. The signer signs nothing for an unregistered one.
pub(super) fn registered(state: &ChannelState, outpoint: FundingOutpoint) -> Result<&Funding, Refusal> {
    match state.funding(outpoint) {
        Some(funding) => Ok(funding),
        None => Rule::ChannelIdReuse.refuse("this funding output is not registered for the channel"),
    }
}

/// The number that follows `newest`: 0 when there is none.
pub(super) fn after(newest: Option<u64>) -> u64 {
    newest.map_or(0, |number| number + 1)
}

/// Whether `number` is not beyond `newest`.
pub(super) fn reached(newest: Option<u64>, number: u64) -> bool {
    newest.is_some_and(|newest| number <= newest)
}

/// `first-commitment`.
pub(super) fn check_first(number: u64, htlcs: usize) -> Result<(), Refusal> {
    match number == 0 && htlcs > 0 {
        true => Rule::FirstCommitment.refuse("the first commitment has HTLCs"),
        false => Ok(()),
    }
}
