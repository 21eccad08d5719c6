//! Our commitments: countersigned, then either revoked or signed for broadcast, never both (P6).

use super::{
    state::{ChannelState, Commitment, Early, Funding, FundingOutpoint},
    step::Countersigned,
    verdict::{Verdict, after, check_first, next, reached, record, registered},
};
use crate::{
    Refusal, Rule,
    bytes::{Digest, TxId},
    ledger::{FundingSpend, Side},
};

pub(super) fn validate(
    state: &ChannelState,
    outpoint: FundingOutpoint,
    request: &Countersigned,
) -> Result<Verdict, Refusal> {
    let funding = registered(state, outpoint)?;
    let Countersigned { number, commitment, endorsement, money, valid } = request;
    let number = *number;
    if let Err(why) = valid {
        return Rule::HolderCountersigned.refuse(why.as_str());
    }
    check_number(state, number)?;
    if let Some(validated) = funding.holder.get(&number) {
        if validated.content == commitment.content {
            return Ok(Verdict::Same);
        }
        // LDK replaces a commitment only if it was interrupted before anything could depend on the first.
        let predecessor_released = number <= after(state.holder.revoked);
        if predecessor_released {
            return Rule::CommitmentRepeat
                .refuse(format!("commitment {number} was validated with different content, and is the only one left"));
        }
        if reached_by(state.holder.signed, number) {
            return Rule::CommitmentRepeat.refuse(format!("commitment {number} was signed with different content"));
        }
    }
    check_first(number, money.htlcs.len())?;
    next(state, |state| {
        state.holder.newest = state.holder.newest.max(Some(number));
        if let Some(funding) = state.funding_mut(outpoint) {
            funding.holder.insert(number, *commitment);
        }
        state.endorsements.insert(number, endorsement.clone());
        record(state, FundingSpend::Commitment(Side::Holder, number), money);
    })
}

/// Stores the commitment until its funding output is registered. It is unverified until then, so this limits its size.
pub(super) fn validate_early(
    state: &ChannelState,
    early: &Early,
    number: u64,
    htlcs: usize,
    signatures: usize,
) -> Result<Verdict, Refusal> {
    check_first(number, htlcs)?;
    if signatures != htlcs {
        return Rule::HolderCountersigned.refuse(format!("{signatures} HTLC signatures for {htlcs} HTLCs"));
    }
    check_number(state, number)?;
    if state.holder.early.as_ref() == Some(early) {
        return Ok(Verdict::Same);
    }
    next(state, |state| state.holder.early = Some(early.clone()))
}

fn check_number(state: &ChannelState, number: u64) -> Result<(), Refusal> {
    if reached(state.holder.revoked, number) {
        return Rule::HolderRevoked.refuse(format!("commitment {number} is revoked"));
    }
    let next = after(state.holder.newest);
    if number > next {
        return Rule::CommitmentNumber.refuse(format!("the next commitment is {next}, not {number}"));
    }
    let oldest = after(state.holder.revoked);
    if number >= oldest + 2 {
        return Rule::CommitmentNumber.refuse(format!("commitment {oldest} is not revoked yet"));
    }
    Ok(())
}

pub(super) fn release(state: &ChannelState, number: u64) -> Result<Verdict, Refusal> {
    if reached(state.holder.revoked, number) {
        return Ok(Verdict::Same);
    }
    if reached_by(state.holder.signed, number) {
        return Rule::RevokeSigned.refuse(format!("commitment {number} or an older one was signed for broadcast"));
    }
    if state.close_signed {
        return Rule::RevokeSigned.refuse("a close was signed");
    }
    if number != after(state.holder.revoked) {
        return Rule::RevokeOrder
            .refuse(format!("the next commitment to be revoked is {}, not {number}", after(state.holder.revoked)));
    }
    // Every funding output that has this commitment needs a newer one first.
    let newer = number + 1;
    let has = |funding: &Funding, number| funding.holder.contains_key(&number);
    let is_left_behind = |funding: &Funding| has(funding, number) && !has(funding, newer);
    if !state.fundings.iter().any(|funding| has(funding, newer)) || state.fundings.iter().any(is_left_behind) {
        return Rule::RevokeOrder.refuse(format!("commitment {newer} is not validated"));
    }
    next(state, |state| {
        state.holder.revoked = Some(number);
        state.endorsements.remove(&number);
        state.ledger.revoke(Side::Holder, number);
        for funding in &mut state.fundings {
            funding.holder.remove(&number);
        }
    })
}

pub(super) fn sign(
    state: &ChannelState,
    outpoint: FundingOutpoint,
    number: u64,
    content: Digest,
) -> Result<Verdict, Refusal> {
    let commitment = unrevoked(state, outpoint, number)?;
    if commitment.content != content {
        return Rule::HolderCountersigned.refuse(format!("commitment {number} was validated with different content"));
    }
    mark_signed(state, number)
}

/// A second-level transaction is useful only if its commitment is broadcast, so this counts as signing the commitment.
pub(super) fn sign_htlc(
    state: &ChannelState,
    outpoint: FundingOutpoint,
    number: u64,
    txid: TxId,
) -> Result<Verdict, Refusal> {
    let commitment = unrevoked(state, outpoint, number)?;
    if commitment.txid != txid {
        return Rule::HolderCountersigned.refuse(format!("commitment {number} has a different txid"));
    }
    mark_signed(state, number)
}

pub(super) fn sign_anchor(state: &ChannelState, outpoint: FundingOutpoint, txid: TxId) -> Result<Verdict, Refusal> {
    let funding = registered(state, outpoint)?;
    match funding.holder.values().any(|commitment| commitment.txid == txid) {
        true => Ok(Verdict::Same),
        false => {
            Rule::HolderCountersigned.refuse("the input does not spend a validated and unrevoked holder commitment")
        }
    }
}

fn unrevoked(state: &ChannelState, outpoint: FundingOutpoint, number: u64) -> Result<&Commitment, Refusal> {
    let funding = registered(state, outpoint)?;
    if reached(state.holder.revoked, number) {
        return Rule::HolderRevoked.refuse(format!("commitment {number} is revoked"));
    }
    match funding.holder.get(&number) {
        Some(commitment) => Ok(commitment),
        None => Rule::HolderCountersigned.refuse(format!("commitment {number} was not validated")),
    }
}

fn mark_signed(state: &ChannelState, number: u64) -> Result<Verdict, Refusal> {
    if reached_by(state.holder.signed, number) {
        return Ok(Verdict::Same);
    }
    next(state, |state| state.holder.signed = Some(number))
}

/// Whether `number` is the lowest number signed for broadcast, or above it.
fn reached_by(signed: Option<u64>, number: u64) -> bool {
    signed.is_some_and(|signed| signed <= number)
}
