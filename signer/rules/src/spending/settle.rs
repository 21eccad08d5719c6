//! Judges the money in a channel's next record. Every request that changes such a record passes through here.

use std::collections::BTreeSet;

use holdfast_proto::error::Error;

use super::{
    books::Books,
    budget::has_pass,
    costs::{Cost, Costs},
    forward, life,
};
use crate::{
    Refusal, Rule,
    bound::revoked,
    channel::{ChannelState, Digest, close::check_share},
    closing,
    ledger::Ledger,
    purses::{self, PaidFrom, Payer, probes::is_probe, upgrade, with_kernel},
};

/// Stands for the channel of a request that concerns none.
pub(crate) const ANY: [u8; 32] = [0; 32];

/// Applies `balance`, `payment-preimage`, `payment-covered`, `payment-expiry`, `htlc-expiry`,
/// `lost-channel` and `loss-bound` to a channel's next record, and stores it. After an error, the caller must undo all
/// changes.
///
/// With `more_to_come`, the caller still has blocks or steps to send, so a refusal would be premature.
pub fn settle(
    books: &mut dyn Books,
    keys_id: &[u8; 32],
    mut next: ChannelState,
    more_to_come: bool,
) -> Result<(), Error> {
    if !books.channel(keys_id).is_ledger_complete() {
        adopt(books, books.channel(keys_id), &mut next)?;
    }
    closing::check(books, keys_id, &mut next)?;
    revoked::keep(books, keys_id, &next);
    let before = books.channel(keys_id);
    // The ledger has no fees, so a new commitment of either side can leave it as it is.
    let is_signed = before.counterparty.newest != next.counterparty.newest && !next.ledger.has_ended();
    if before.ledger == next.ledger && before.endorsements == next.endorsements && !is_signed {
        books.set_channel(*keys_id, next);
        return Ok(());
    }
    let changed = next.ledger.changed_since(&before.ledger);
    changed.iter().try_for_each(|hash| upgrade::grant_reserved(books, hash))?;
    let costs = store(books, keys_id, next, &changed);
    // The remaining blocks or steps may cover a cost, so the allowance must not pay yet.
    if more_to_come && !costs.as_ref().is_ok_and(Costs::is_empty) {
        return Err(Error::unavailable("waiting for the leader's remaining blocks and steps"));
    }
    costs?.pay(books, keys_id)?;
    purses::book(books, changed);
    Ok(())
}

/// Stores the record, and returns what the allowance or a pass has to pay for it.
fn store(
    books: &mut dyn Books,
    keys_id: &[u8; 32],
    mut next: ChannelState,
    changed: &BTreeSet<Digest>,
) -> Result<Costs, Refusal> {
    let before = books.channel(keys_id);
    let offered: Vec<_> = next.ledger.new_outgoing(&before.ledger).collect();
    offered.iter().try_for_each(|htlc| books.chain().check_expiry(&|pass| has_pass(books, pass), htlc))?;
    next.ledger.changed_on = books.today().day;
    next.ledger.mark_untimely(&before.ledger, books.chain().height);
    let mut costs = Costs::default();

    if !before.is_ledger_complete() {
        // An operator has confirmed the balance, and the HTLCs are not new.
        next.ledger.given_away_msat();
        books.set_channel(*keys_id, next);
        changed.iter().try_for_each(|hash| upgrade::inherit(books, hash))?;
        return Ok(costs);
    }

    let is_new = before.holder.newest.or(before.counterparty.newest).is_none();
    if is_new && let Some(parameters) = next.fundings.first().map(|funding| funding.decoded()) {
        // Earlier versions did not record what we pay into a channel.
        let paid_sat = if parameters.is_outbound_from_holder { parameters.channel_value_sat } else { 0 };
        next.ledger.fund(paid_sat.saturating_mul(1000));
    }
    let given_msat = next.ledger.given_away_msat();
    let is_unproven = given_msat > 0 && next.ledger.has_dropped_unproven(&before.ledger);
    let draws_more = |hash: &&Digest| next.ledger.offered_msat(hash) > before.ledger.offered_msat(hash);
    let drawing: Vec<_> =
        changed.iter().filter(draws_more).map(|hash| (*hash, purse_for(books, keys_id, &next.ledger, hash))).collect();
    forward::check_cover(books, keys_id, &mut next, forward::Step { changed, drawing: &drawing, offered }, &mut costs);
    let pushed_msat = if is_new { life::push(books, given_msat) } else { 0 };
    books.set_channel(*keys_id, next);

    let rule = if is_unproven { Rule::PaymentPreimage } else { Rule::Balance };
    costs.add(rule, Cost::Gone, given_msat - pushed_msat);
    for (hash, purse) in drawing {
        // Holdfast's leader has asked for its grants before. Other programs get theirs here.
        let missing_msat = with_kernel(books, |kernel| kernel.missing_msat(&hash.0));
        if missing_msat == 0 {
            continue;
        }
        let total_msat = with_kernel(books, |kernel| kernel.drawn_msat(&hash.0));
        if purse == PaidFrom::Allowance || purse == PaidFrom::Order && life::room_msat(books, &hash) < missing_msat {
            costs.add(Rule::PaymentCovered, Cost::Grant { hash, purse, total_msat }, missing_msat);
        } else {
            purses::raise(books, &hash, purse, total_msat, Payer::Purse)?;
        }
    }
    Ok(costs)
}

/// Chooses who pays for a hash whose HTLCs grow to those in `next`.
fn purse_for(books: &dyn Books, keys_id: &[u8; 32], next: &Ledger, hash: &Digest) -> PaidFrom {
    if let Some(grant) = purses::grant(books, hash) {
        return grant.purse();
    }
    let account = forward::account(books, keys_id, next, hash);
    if is_probe(books, hash) {
        PaidFrom::Probe
    } else if life::room_msat(books, hash) >= account.offered_msat() {
        PaidFrom::Order
    } else if account.cover_msat() > 0 {
        PaidFrom::Forwards
    } else {
        PaidFrom::Allowance
    }
}

/// Guards of formats 1 and 2 have no ledgers, and have seen no blocks. So an operator confirms that such a channel is
/// open, and how much of it is ours. It covers payments once the ledger has all commitments that can be broadcast.
fn adopt(books: &dyn Books, before: &ChannelState, next: &mut ChannelState) -> Result<(), Refusal> {
    let is_lower = |least_msat: &u64| before.ledger.least_msat().is_none_or(|confirmed| *least_msat < confirmed);
    if let (Some(least_msat), Some(funding)) = (next.ledger.least_msat().filter(is_lower), before.fundings.first()) {
        // Even a channel that is all ours may have closed.
        let sat = funding.decoded().channel_value_sat.saturating_sub(least_msat / 1000).max(1);
        check_share(before, &|pass| has_pass(books, pass), &funding.output(), sat)?;
    }
    next.ledger.backed = next.is_ledger_complete() && !next.lost;
    Ok(())
}

/// The most that has left for a payment, or can still leave, over all channels.
pub fn offered_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let channels = books.channels_with(hash).into_iter();
    channels.map(|keys_id| books.channel(&keys_id).ledger.offered_msat(hash)).fold(0, u64::saturating_add)
}
