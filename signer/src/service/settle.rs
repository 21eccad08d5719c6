//! Lets operators' orders and the daily allowance pay for what a change of a channel may cost.

use std::time::{SystemTime, UNIX_EPOCH};

use holdfast_proto::error::Error;

use crate::{
    guard::Draft,
    rules::{
        Refusal, Rule,
        allowance::day,
        channel::{ChannelState, Digest},
        ledger::{
            Ledger,
            cost::{Cost, Payments, compare, exposed},
        },
        orders::{Kind, Order, Purpose},
        pass::Pass,
    },
};

/// For how long a transaction can be replaced by one with a higher fee. Bitcoin nodes forget it after two weeks.
pub(super) const REPLACEABLE_MS: u64 = 14 * 24 * 3600 * 1000;

pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Applies `balance`, `payment-preimage`, `payment-covered`, `payment-expiry` and `htlc-expiry` to a channel's next record.
/// With `more_to_come`, the caller has not told everything yet, so that a refusal would be premature.
pub(super) fn settle(
    draft: &mut Draft<'_>,
    keys_id: &[u8; 32],
    next: &mut ChannelState,
    more_to_come: bool,
) -> Result<(), Error> {
    let now_ms = now_ms();
    let before = draft.channel(keys_id);
    let was_complete = before.is_ledger_complete();
    if !was_complete && next.is_ledger_complete() {
        // An earlier version has opened the channel, so the signer did not see the block with its funding output.
        next.ledger.backed = true;
    }
    if before.ledger == next.ledger {
        return Ok(());
    }
    let premature = || Error::unavailable("the rest of what the leader knows");
    for htlc in next.ledger.new_outgoing(&before.ledger) {
        let checked = draft.chain().check_expiry(&|pass| has_pass(draft, pass), &htlc);
        checked.map_err(|refusal| if more_to_come { premature() } else { refusal.into() })?;
    }
    next.ledger.begin_day(day(now_ms));
    let is_new = before.holder.newest.or(before.counterparty.newest).is_none();
    let payments = OtherChannels { draft, keys_id, now_ms };
    let mut cost = compare(&before.ledger, &mut next.ledger, was_complete, &payments);
    let ordered_push = valid_order(draft, &Purpose::push(), now_ms).filter(|_| is_new);
    let pushed_msat = cover_push(&mut cost, ordered_push.map_or(0, |order| order.left_msat));
    // The rest may cover it, so the allowance must not pay yet.
    if more_to_come && cost.total_msat() > 0 {
        return Err(premature());
    }
    if cost.total_msat() > 0 && use_pass(draft, &pass_for(keys_id, &cost)) {
        next.ledger.waive(&mut cost);
    }
    pay(draft, keys_id, &cost, now_ms)?;
    spend(draft, Purpose::push(), pushed_msat, now_ms);
    close_elsewhere(draft, keys_id, &cost);
    Ok(())
}

/// Closes the accounts of payments that are over in the other channels, too.
fn close_elsewhere(draft: &mut Draft<'_>, keys_id: &[u8; 32], cost: &Cost) {
    for (hash, _) in &cost.paid {
        for other in draft.channels_with(hash).into_iter().filter(|other| other != keys_id) {
            let mut channel = draft.channel(&other).clone();
            channel.ledger.close(hash);
            draft.set_channel(other, channel);
        }
    }
}

/// Lets an operator's order pay for what a new channel gives to the peer. Returns how much that is.
fn cover_push(cost: &mut Cost, ordered_msat: u64) -> u64 {
    let push = cost.parts.iter_mut().find(|(rule, ..)| *rule == Rule::Balance);
    push.map_or(0, |(.., msat)| {
        // Our balance is rounded down to a satoshi.
        let covered = if ordered_msat == 0 { 0 } else { (ordered_msat + 999).min(*msat) };
        *msat -= covered;
        covered
    })
}

/// Takes a cost from the daily allowance, and notes which orders were carried out.
fn pay(draft: &mut Draft<'_>, keys_id: &[u8; 32], cost: &Cost, now_ms: u64) -> Result<(), Refusal> {
    if cost.total_msat() > 0 || cost.returned_msat > 0 {
        let mut today = draft.spending().on(now_ms);
        let spent_msat = today.spent_msat.saturating_add(cost.total_msat()).saturating_sub(cost.returned_msat);
        let left_msat = allowance_msat(draft).saturating_sub(today.spent_msat);
        if cost.total_msat() > 0 && cost.total_msat() > left_msat.saturating_add(cost.returned_msat) {
            return refuse(keys_id, cost, left_msat);
        }
        if spent_msat != today.spent_msat {
            today.spent_msat = spent_msat;
            draft.set_spending(today);
        }
    }
    for (hash, paid_msat) in &cost.paid {
        spend(draft, Purpose::payment(hash), *paid_msat, now_ms);
    }
    Ok(())
}

/// Notes that a part of an order was carried out.
fn spend(draft: &mut Draft<'_>, purpose: Purpose, msat: u64, now_ms: u64) {
    if let Some(order) = draft.order(&purpose).copied().filter(|_| msat > 0) {
        let left_msat = order.left_msat.saturating_sub(msat);
        draft.set_order(purpose, Some(Order { left_msat, ..order }), now_ms);
    }
}

fn pass_for(keys_id: &[u8; 32], cost: &Cost) -> Pass {
    Pass { purpose: Purpose::loss(keys_id, cost.parts.iter().map(|(_, payment, _)| *payment)), msat: cost.total_msat() }
}

fn refuse(keys_id: &[u8; 32], cost: &Cost, left_msat: u64) -> Result<(), Refusal> {
    let largest = cost.parts.iter().max_by_key(|(.., msat)| *msat).copied();
    let (rule, payment, _) = largest.unwrap_or((Rule::Balance, None, 0));
    let subject = payment.map_or_else(|| "our balance".to_owned(), |hash| format!("payment {hash:?}"));
    let (lost, left) = (cost.total_msat().div_ceil(1000), left_msat / 1000);
    let why = format!("{subject}: {lost} sat could be lost, and the daily allowance has {left} sat left");
    pass_for(keys_id, cost).refuse(rule, why)
}

/// What may leave today without an order.
pub(super) fn allowance_msat(draft: &Draft<'_>) -> u64 {
    let limits = &draft.node().limits;
    let open = draft.channels().filter(|(_, channel)| channel.sightings.spent.is_none());
    let held = open.map(|(_, channel)| channel.ledger.held_msat());
    limits.daily_allowance_msat(|| held.fold(0, u64::saturating_add))
}

/// The daily allowance is too small.
#[derive(Debug, thiserror::Error)]
#[error("needs {needed_sat} sat that nobody has ordered, and the daily allowance has {left_sat} sat left")]
pub(super) struct Shortfall {
    needed_sat: u64,
    left_sat: u64,
}

pub(super) fn check_allowance(draft: &Draft<'_>, msat: u64, now_ms: u64) -> Result<(), Shortfall> {
    let left_msat = allowance_msat(draft).saturating_sub(draft.spending().on(now_ms).spent_msat);
    match msat <= left_msat {
        true => Ok(()),
        false => Err(Shortfall { needed_sat: msat.div_ceil(1000), left_sat: left_msat / 1000 }),
    }
}

/// Takes what nobody has ordered from the daily allowance.
pub(super) fn take_allowance(draft: &mut Draft<'_>, msat: u64, now_ms: u64) -> Result<(), Shortfall> {
    if msat == 0 {
        return Ok(());
    }
    check_allowance(draft, msat, now_ms)?;
    let mut today = draft.spending().on(now_ms);
    today.spent_msat += msat;
    draft.set_spending(today);
    Ok(())
}

/// The allowance as operators see it.
pub(super) struct Allowance {
    pub(super) daily_sat: u64,
    pub(super) spent_sat: u64,
    pub(super) fees_sat: u64,
}

impl Allowance {
    pub(super) fn of(draft: &Draft<'_>) -> Self {
        let today = draft.spending().on(now_ms());
        Self {
            daily_sat: allowance_msat(draft) / 1000,
            spent_sat: today.spent_msat.div_ceil(1000),
            fees_sat: today.fees_msat.saturating_add(today.deadline_fees_msat) / 1000,
        }
    }
}

/// An order that has not expired.
pub(super) fn valid_order(draft: &Draft<'_>, purpose: &Purpose, now_ms: u64) -> Option<Order> {
    draft.order(purpose).copied().filter(|order| order.until_ms > now_ms)
}

/// The amount of an order or a note that has not expired.
pub(super) fn noted_msat(draft: &Draft<'_>, purpose: &Purpose, now_ms: u64) -> u64 {
    valid_order(draft, purpose, now_ms).map_or(0, |noted| noted.left_msat)
}

/// Raises the amount of an order or a note to `msat`, and keeps it for at least `for_ms`.
pub(super) fn note(draft: &mut Draft<'_>, purpose: Purpose, msat: u64, for_ms: u64, now_ms: u64) {
    let until_ms = valid_order(draft, &purpose, now_ms).map_or(0, |known| known.until_ms).max(now_ms + for_ms);
    let left_msat = noted_msat(draft, &purpose, now_ms).max(msat);
    draft.set_order(purpose, Some(Order { left_msat, until_ms, kind: Kind::Ordered }), now_ms);
}

pub(super) fn has_pass(draft: &Draft<'_>, pass: &Pass) -> bool {
    valid_order(draft, &pass.purpose, now_ms()).is_some_and(|given| given.left_msat >= pass.msat)
}

/// Uses up a pass, if an operator has given it.
pub(super) fn use_pass(draft: &mut Draft<'_>, pass: &Pass) -> bool {
    let given = has_pass(draft, pass);
    if given {
        draft.set_order(pass.purpose, None, now_ms());
    }
    given
}

/// What could still be lost for a payment, over all channels.
pub(super) fn exposed_msat(draft: &Draft<'_>, hash: &Digest, now_ms: u64) -> u64 {
    let any = draft.channels().next().map_or([0; 32], |(keys_id, _)| keys_id);
    let others = OtherChannels { draft, keys_id: &any, now_ms };
    let ledgers = [others.elsewhere(hash), vec![&draft.channel(&any).ledger]].concat();
    exposed(hash, &ledgers, &others).at_worst
}

/// What the guard knows of payments in all channels but one.
pub(super) struct OtherChannels<'a, 'b> {
    pub(super) draft: &'a Draft<'b>,
    pub(super) keys_id: &'a [u8; 32],
    pub(super) now_ms: u64,
}

impl Payments for OtherChannels<'_, '_> {
    fn elsewhere(&self, hash: &Digest) -> Vec<&Ledger> {
        self.draft.ledgers_with(hash, self.keys_id)
    }

    fn ordered_msat(&self, hash: &Digest) -> u64 {
        noted_msat(self.draft, &Purpose::payment(hash), self.now_ms)
    }

    fn is_income(&self, hash: &Digest) -> bool {
        valid_order(self.draft, &Purpose::income(hash), self.now_ms).is_some()
    }

    fn height(&self) -> u32 {
        self.draft.chain().height
    }
}
