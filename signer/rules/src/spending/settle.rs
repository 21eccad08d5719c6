//! Charges the worst-case cost of a request to operators' orders and the daily allowance. Every request that
//! changes a channel's record, and every invoice, passes through here.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::error::Error;

use super::{
    approval::refund,
    books::Books,
    budget::{allowance_left_msat, draw, has_pass, noted_msat, remove, use_pass, valid_order},
    in_use, lapsed, repeats, totals,
};
use crate::{
    Refusal, Rule,
    bound::{
        self, Step, payments, revoked,
        undefended::{self, Outlay},
    },
    channel::{ChannelState, Digest, close::check_share},
    ledger::{
        Account, Change, Ledger,
        cost::{Cost, Paid, Payments, compare},
    },
    notes::Tally,
    orders::{Kind, Order, Purpose},
    pass::Pass,
    receipts,
};

/// Applies `balance`, `payment-preimage`, `payment-covered`, `payment-expiry`, `penalty`, `htlc-fees`, `htlc-expiry`,
/// `lost-channel` and `loss-bound` to a channel's next record, and stores it. With `more_to_come`, the caller still has
/// blocks or steps to send, so a refusal would be premature.
pub fn settle(books: &mut dyn Books, keys_id: &[u8; 32], next: ChannelState, more_to_come: bool) -> Result<(), Error> {
    let offered: BTreeSet<_> = next.ledger.new_outgoing(&books.channel(keys_id).ledger).map(|htlc| htlc.hash).collect();
    for hash in &offered {
        totals::resume(books, hash);
        // A new HTLC must not inherit the order of one that has gone.
        if Tally::covered(hash).until_ms(books) > 0 {
            payments::note_covered(books, hash);
        }
    }
    charge(books, keys_id, next, more_to_come)?;
    offered.iter().for_each(|hash| payments::note_covered(books, hash));
    Ok(())
}

/// A refusal changes nothing.
fn charge(books: &mut dyn Books, keys_id: &[u8; 32], mut next: ChannelState, more_to_come: bool) -> Result<(), Error> {
    let before = books.channel(keys_id);
    let was_complete = before.is_ledger_complete();
    if !was_complete {
        adopt(books, before, &mut next)?;
    }
    // The ledger has no fees, so a new commitment of either side can leave it as it is.
    let is_signed = before.counterparty.newest != next.counterparty.newest && !next.ledger.has_ended();
    if before.ledger == next.ledger && before.endorsements == next.endorsements && !is_signed {
        revoked::keep(books, keys_id, &next);
        books.set_channel(*keys_id, next);
        return Ok(());
    }
    let premature = || Error::unavailable("waiting for the leader's remaining blocks and steps");
    let offered: Vec<_> = next.ledger.new_outgoing(&before.ledger).collect();
    for htlc in &offered {
        let checked = books.chain().check_expiry(&|pass| has_pass(books, pass), htlc);
        checked.map_err(|refusal| if more_to_come { premature() } else { refusal.into() })?;
    }
    next.ledger.begin_day(books.today().day);
    let is_new = before.holder.newest.or(before.counterparty.newest).is_none();
    if is_new && !next.ledger.has_ended() {
        // Earlier versions did not record what we pay into a channel.
        let ours = next.fundings.first().map(|funding| funding.decoded()).filter(|of| of.is_outbound_from_holder);
        let paid_msat = ours.map_or(0, |parameters| parameters.channel_value_sat.saturating_mul(1000));
        next.ledger.book_msat = next.ledger.book_msat.max(0i64.saturating_add_unsigned(paid_msat));
    }
    let others = OtherChannels { books, keys_id };
    let mut cost = compare(&before.ledger, &mut next.ledger, was_complete, &others);
    charge_fees(before, &mut next, &mut cost);
    let ordered_push = valid_order(books, &Purpose::push()).filter(|_| is_new);
    let pushed_msat = cover_push(&mut next.ledger, &mut cost, ordered_push.map_or(0, |order| order.left_msat));
    // The remaining blocks or steps may cover the cost, so the allowance must not pay yet.
    if more_to_come && cost.total_msat() > 0 {
        return Err(premature());
    }
    if cost.total_msat() > 0 {
        books.node().check_pause()?;
    }
    // A pass covers all that the penalty can ever lack. Otherwise, each further payment to us would need another.
    let lacks_penalty = cost.parts.iter().any(|(rule, ..)| *rule == Rule::Penalty);
    let mut pass = pass_for(keys_id, &cost);
    pass.msat = pass.msat.saturating_add(if lacks_penalty { room_msat(&next) } else { 0 });
    let is_waived = cost.total_msat() > 0 && has_pass(books, &pass);
    let spent_msat = if is_waived { 0 } else { check_cost(books, &cost, &pass)? };
    let new = if was_complete { &offered[..] } else { &[] };
    let given =
        cost.parts.iter().filter(|(rule, ..)| is_waived && matches!(rule, Rule::Balance | Rule::PaymentPreimage));
    let granted_msat = match was_complete {
        true => given.map(|(.., msat)| *msat).fold(pushed_msat, u64::saturating_add),
        // An operator has confirmed the balance.
        false => before.ledger.book_msat.saturating_sub(next.ledger.book_msat).max(0).unsigned_abs(),
    };
    let refused = |refusal: Refusal| if more_to_come { premature() } else { refusal.into() };
    if books.bound().is_none() {
        let missing = cost.paid.iter().map(|paid| undefended::missing_msat(books, paid));
        let outlay = Outlay { spent_msat, missing_msat: missing.fold(0, u64::saturating_add) };
        undefended::admit(books, keys_id, &mut next, new, outlay).map_err(refused)?;
        if was_complete {
            next.ledger.check_strays(&before.ledger, new, &others, &cost).map_err(refused)?;
        }
    }
    if is_waived {
        next.ledger.waive(&mut cost);
        next.penalty_msat.take_if(|_| lacks_penalty);
    }
    let changes = Changes::of(books, keys_id, next, &cost.paid, granted_msat);
    changes.step.iter().try_for_each(|step| step.check(books, &changes.records, &cost.paid, new)).map_err(refused)?;
    if is_waived {
        use_pass(books, &pass);
    }
    pay(books, &cost);
    draw(books, Purpose::push(), pushed_msat);
    if pushed_msat > 0 {
        repeats::count_payment(books, &Purpose::push(), pushed_msat);
    }
    offered.iter().for_each(|htlc| books.expected().remove(&htlc.hash));
    revoked::keep(books, keys_id, &changes.records[keys_id]);
    changes.store(books, &cost.paid);
    Ok(())
}

/// Records an invoice of ours until `until_ms`. From then on, payments to its hash cover nothing.
pub fn declare_income(books: &mut dyn Books, hash: &Digest, until_ms: u64) -> Result<(), Refusal> {
    let payments = OtherChannels { books, keys_id: &ANY };
    let before = payments.account(hash, &books.channel(&ANY).ledger);
    let after = Account { is_income: true, ledgers: before.ledgers.clone(), ..before };
    if let Change::Loss(rule, msat) = after.change_from(&before, payments.ordered_msat(hash)) {
        let cost = Cost { parts: vec![(rule, Some(*hash), msat)], ..Cost::default() };
        let pass = pass_for(&ANY, &cost);
        if !use_pass(books, &pass) {
            check_cost(books, &cost, &pass)?;
            pay(books, &cost);
        }
    }
    let income = Purpose::income(hash);
    let until_ms = books.order(&income).map_or(0, |known| known.until_ms).max(until_ms);
    books.set_order(income, Some(Order { left_msat: 0, until_ms, kind: Kind::Income }));
    Ok(())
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

/// Only one commitment can confirm, so the fees beyond the limits are lost once. The peer can publish any commitment
/// that we have ever signed, so we lose what exceeds the least penalty.
fn charge_fees(before: &ChannelState, next: &mut ChannelState, cost: &mut Cost) {
    if next.lost_claims_msat > before.lost_claims_msat {
        cost.parts.push((Rule::HtlcFees, None, next.lost_claims_msat - before.lost_claims_msat));
    }
    let Some(penalty_msat) = &mut next.penalty_msat else { return };
    let most_msat = next.ledger.most_msat();
    if most_msat > *penalty_msat {
        cost.parts.push((Rule::Penalty, None, most_msat - *penalty_msat));
        *penalty_msat = most_msat;
    }
}

/// How much more of the channel can become ours.
fn room_msat(state: &ChannelState) -> u64 {
    let value_sat = state.fundings.iter().map(|funding| funding.decoded().channel_value_sat).max().unwrap_or(0);
    value_sat.saturating_mul(1000).saturating_sub(state.ledger.most_msat())
}

/// Closes the accounts of these channels' payments that have ended on the chain. Otherwise, what a closed channel has brought
/// in could cover a payment with the same hash at any later time.
pub fn settle_closed(books: &mut dyn Books, channels: &[[u8; 32]]) {
    // A receipt relies on the gap, and the same blocks may have changed any channel's part of it.
    let all = if channels.is_empty() { vec![] } else { books.channel_ids() };
    bound::update(books, &all);
    let mut tried = BTreeSet::new();
    for keys_id in channels {
        let (mut next, mut cost) = (books.channel(keys_id).clone(), Cost::default());
        let hashes = next.ledger.hashes().into_iter();
        let hashes = hashes.filter(|hash| books.channel(keys_id).ledger.may_close(hash) && tried.insert(*hash));
        next.ledger.close_accounts(hashes, &OtherChannels { books, keys_id }, &mut cost);
        if !cost.paid.is_empty() {
            Changes::of(books, keys_id, next, &cost.paid, 0).store(books, &cost.paid);
        }
    }
}

/// The next records of a channel, and of all others that have a payment which it ends.
struct Changes {
    records: BTreeMap<[u8; 32], ChannelState>,
    /// With a bound.
    step: Option<Step>,
}

impl Changes {
    fn of(books: &dyn Books, keys_id: &[u8; 32], next: ChannelState, ended: &[Paid], granted_msat: u64) -> Self {
        let mut records = BTreeMap::from([(*keys_id, next)]);
        for Paid { hash, .. } in ended {
            for other in books.channels_with(hash).into_iter().filter(|other| other != keys_id) {
                records.entry(other).or_insert_with(|| books.channel(&other).clone()).ledger.close(hash);
            }
        }
        let step = books.bound().map(|bound| Step::of(books, bound, &mut records, ended, granted_msat));
        Self { records, step }
    }

    /// Also counts what has left without an order, and gives receipts.
    fn store(self, books: &mut dyn Books, ended: &[Paid]) {
        self.records.into_iter().for_each(|(keys_id, next)| books.set_channel(keys_id, next));
        for paid in ended {
            if self.step.is_none() {
                let msat = undefended::missing_msat(books, paid);
                bound::lose(books, msat);
            }
            use_order(books, paid);
            remove(books, Tally::covered(&paid.hash));
        }
        let received = self.step.map_or_else(|| ended.to_vec(), |step| step.finish(books));
        received.iter().for_each(|paid| receipts::record(books, &paid.hash, paid.received_msat));
    }
}

/// Notes that the order of a payment that has ended was carried out.
fn use_order(books: &mut dyn Books, Paid { hash, offered_msat, came_in_msat, .. }: &Paid) {
    remove(books, Tally::lapsed(hash));
    // Cover must not spare the order: it arrives unchecked, and a close can burn it.
    let drawn_msat = draw(books, Purpose::payment(hash), *offered_msat);
    if books.bound().is_some() {
        // The kernel has rounded up.
        draw(books, Purpose::payment(hash), (1000 - offered_msat % 1000) % 1000);
    }
    let back_msat = drawn_msat.min(came_in_msat.saturating_sub(offered_msat - drawn_msat));
    let back_msat = draw(books, Purpose::rebalance(hash), back_msat);
    match valid_order(books, &Purpose::payment(hash)).filter(|_| *offered_msat > 0) {
        // Its preimage is known now, so a further order for it could go to anybody.
        Some(order @ Order { kind: Kind::Ordered, .. }) => {
            books.set_order(Purpose::payment(hash), Some(Order { kind: Kind::Income, ..order }));
            in_use::end(books, &Purpose::payment(hash));
        }
        Some(reservation) if back_msat > 0 => refund(books, reservation, back_msat),
        _ => {}
    }
}

/// Charges a new channel's push amount to an operator's order. Returns the amount covered.
fn cover_push(ledger: &mut Ledger, cost: &mut Cost, ordered_msat: u64) -> u64 {
    let push = cost.parts.iter_mut().find(|(rule, ..)| *rule == Rule::Balance);
    push.map_or(0, |(.., msat)| {
        let covered = ordered_msat.min(*msat);
        *msat -= covered;
        ledger.waive(&mut Cost { parts: vec![(Rule::Balance, None, covered)], ..Cost::default() });
        covered
    })
}

/// Returns what a cost takes from the daily allowance, if that has enough left. A refusal names `pass`.
fn check_cost(books: &dyn Books, cost: &Cost, pass: &Pass) -> Result<u64, Refusal> {
    let msat = cost.total_msat().saturating_sub(cost.returned_msat);
    let left_msat = || allowance_left_msat(books);
    if msat > 0 && msat > left_msat() {
        refuse(cost, pass, left_msat())?;
    }
    Ok(msat)
}

fn pay(books: &mut dyn Books, cost: &Cost) {
    if cost.total_msat() != cost.returned_msat {
        let mut today = books.today();
        today.spent_msat = today.spent_msat.saturating_add(cost.total_msat()).saturating_sub(cost.returned_msat);
        books.set_spending(today);
    }
}

fn pass_for(keys_id: &[u8; 32], cost: &Cost) -> Pass {
    Pass { purpose: Purpose::loss(keys_id, cost.parts.iter().map(|(_, payment, _)| *payment)), msat: cost.total_msat() }
}

fn refuse(cost: &Cost, pass: &Pass, left_msat: u64) -> Result<(), Refusal> {
    let largest = cost.parts.iter().max_by_key(|(.., msat)| *msat).copied();
    let (rule, payment, _) = largest.unwrap_or((Rule::Balance, None, 0));
    let subject = payment.map_or_else(|| "our balance".to_owned(), |hash| format!("payment {hash:?}"));
    let (lost, left) = (cost.total_msat().div_ceil(1000), left_msat / 1000);
    let why = format!("{subject}: {lost}sat could be lost, and the daily allowance has {left}sat left");
    pass.refuse(rule, why)
}

/// The most that has left for a payment, or can still leave, over all channels.
pub fn offered_msat(books: &dyn Books, hash: &Digest) -> u64 {
    OtherChannels { books, keys_id: &ANY }.account(hash, &books.channel(&ANY).ledger).offered_msat()
}

/// Stands for the channel of a request that concerns none.
pub(crate) const ANY: [u8; 32] = [0; 32];

/// The guard's view of payments in all channels but one.
pub(crate) struct OtherChannels<'a> {
    pub books: &'a dyn Books,
    pub keys_id: &'a [u8; 32],
}

impl Payments for OtherChannels<'_> {
    fn elsewhere(&self, hash: &Digest) -> Vec<&Ledger> {
        self.books.ledgers_with(hash, self.keys_id)
    }

    fn ordered_msat(&self, hash: &Digest) -> u64 {
        match noted_msat(self.books, &Purpose::payment(hash)) {
            // A probe stays one for as long as it has HTLCs. Otherwise, its account could end like a forward's.
            0 if payments::is_probe(noted_msat(self.books, &Tally::covered(hash))) => payments::PROBE_MSAT,
            ordered_msat => ordered_msat,
        }
    }

    fn claim_msat(&self) -> u64 {
        lapsed::claim_msat(self.books)
    }

    fn lapsed_msat(&self, hash: &Digest) -> u64 {
        lapsed::excused_msat(self.books, hash)
    }

    fn is_income(&self, hash: &Digest) -> bool {
        receipts::is_invoiced(self.books, hash)
    }

    fn asked_msat(&self, hash: &Digest) -> u64 {
        noted_msat(self.books, &Tally::unpaid(hash))
    }

    fn height(&self) -> u32 {
        self.books.chain().height
    }
}
