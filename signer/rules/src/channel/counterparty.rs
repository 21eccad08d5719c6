//! The counterparty's commitments: we sign them, and it revokes them.

use super::{
    close,
    state::{ChannelState, Commitment, FundingOutpoint},
    verdict::{Verdict, after, check_first, next, reached, record, registered},
};
use crate::{
    Refusal, Rule,
    bytes::{Point, TxId},
    ledger::{FundingSpend, Money, Side},
};

pub(super) fn sign(
    state: &ChannelState,
    outpoint: FundingOutpoint,
    number: u64,
    point: Point,
    commitment: Commitment,
    money: &Money,
) -> Result<Verdict, Refusal> {
    let funding = registered(state, outpoint)?;
    let side = &state.counterparty;

    if side.points.get(&number).is_some_and(|known| *known != point) {
        return Rule::CommitmentNumber.refuse(format!("commitment {number} has a different point"));
    }
    if reached(side.revoked, number) {
        return Rule::CommitmentNumber.refuse(format!("commitment {number} is revoked"));
    }
    if let Some(signed) = funding.counterparty.get(&number) {
        return match signed.content == commitment.content {
            true => Ok(Verdict::Same),
            false => Rule::CommitmentRepeat.refuse(format!("commitment {number} was signed with different content")),
        };
    }
    if number > after(side.newest) {
        return Rule::CommitmentNumber.refuse(format!("the next commitment is {}, not {number}", after(side.newest)));
    }
    // With a third unrevoked commitment, the counterparty could broadcast either of two old states.
    if number >= after(side.revoked) + 2 {
        return Rule::CommitmentNumber.refuse(format!("commitment {} is not revoked yet", after(side.revoked)));
    }
    // One secret cannot revoke two commitments. The node would take another secret for that of the first, and could not punish it.
    if let Some((other, _)) = side.points.iter().find(|(of, known)| **of != number && **known == point) {
        return Rule::CommitmentNumber
            .refuse(format!("commitment {number} has the same point as commitment {other}: force-close the channel"));
    }
    check_first(number, money.htlcs.len())?;
    close::check_open(state)?;
    state.sightings.check_unspent(FundingSpend::Commitment(Side::Counterparty, number))?;
    next(state, |state| {
        state.counterparty.newest = state.counterparty.newest.max(Some(number));
        state.counterparty.points.insert(number, point);
        if let Some(funding) = state.funding_mut(outpoint) {
            funding.counterparty.insert(number, commitment);
        }
        record(state, FundingSpend::Commitment(Side::Counterparty, number), money);
    })
}

pub(super) fn revokes(state: &ChannelState, number: u64, secret: [u8; 32], point: Point) -> Result<Verdict, Refusal> {
    let side = &state.counterparty;
    if reached(side.revoked, number) {
        return match side.secrets.get(number) == Some(secret) {
            true => Ok(Verdict::Same),
            false => Rule::CommitmentNumber.refuse(format!("commitment {number} was revoked with a different secret")),
        };
    }
    if number != after(side.revoked) {
        return Rule::CommitmentNumber
            .refuse(format!("the next commitment to be revoked is {}, not {number}", after(side.revoked)));
    }
    if side.newest.is_none_or(|newest| number >= newest) {
        return Rule::CommitmentNumber.refuse(format!("nothing newer than commitment {number} is signed"));
    }
    if side.points.get(&number) != Some(&point) {
        return Rule::CommitmentNumber.refuse(format!("the secret does not match the point of commitment {number}"));
    }
    let mut secrets = side.secrets.clone();
    if !secrets.add(number, secret) {
        return Rule::CommitmentNumber
            .refuse(format!("the secret of commitment {number} does not belong to the chain of secrets"));
    }
    next(state, |state| {
        state.counterparty.revoked = Some(number);
        state.counterparty.secrets = secrets;
        // A commitment on the chain counts, even if the peer revokes it.
        if !state.sightings.is_spent_by(FundingSpend::Commitment(Side::Counterparty, number)) {
            state.ledger.revoke(Side::Counterparty, number);
        }
        // Keep the commitment that was just revoked, for claims: a peer may broadcast it and then revoke it, before LDK
        // has seen the broadcast. LDK then claims its HTLCs as those of an unrevoked commitment.
        state.counterparty.points.retain(|of, _| *of >= number);
        for funding in &mut state.fundings {
            funding.counterparty.retain(|of, _| *of >= number);
        }
    })
}

pub(super) fn sign_htlc(
    state: &ChannelState,
    outpoint: FundingOutpoint,
    txid: TxId,
    point: Point,
) -> Result<Verdict, Refusal> {
    let funding = registered(state, outpoint)?;
    let signed = funding
        .counterparty
        .iter()
        .any(|(number, commitment)| commitment.txid == txid && state.counterparty.points.get(number) == Some(&point));
    match signed {
        true => Ok(Verdict::Same),
        false => Rule::CommitmentNumber
            .refuse("the input does not spend a signed counterparty commitment that is unrevoked or was revoked last"),
    }
}
