//! The worst-case cost of a change to a ledger.

use std::collections::BTreeSet;

use super::{Account, Change, Htlc, Ledger, Listed, STRAY, State, UNTIMELY};
use crate::{Refusal, Rule, bytes::Digest, chain::MOST_BLOCKS};

/// The peer may claim an outgoing HTLC until it expires. Then we need this many blocks to claim the incoming one. LDK
/// forwards with at least 48.
pub const EXPIRY_DELTA: u32 = 40;
/// From this many blocks before its expiry, an incoming HTLC covers nothing. LDK fails it then to save its channel, even if
/// the outgoing HTLC is still pending.
pub const EXPIRED: u32 = 6;
/// Commitments round balances down to a satoshi.
pub(super) const ROUNDING_MSAT: u64 = 999;

/// The rules' view of payments outside one channel.
pub trait Payments {
    /// The ledgers of all other channels with HTLCs of this hash.
    fn elsewhere(&self, hash: &Digest) -> Vec<&Ledger>;
    /// The amount that may be paid for this hash without an incoming payment to cover it.
    fn ordered_msat(&self, hash: &Digest) -> u64;
    /// The [cover that has gone with closed channels](crate::spending::lapsed).
    fn lapsed_msat(&self, hash: &Digest) -> u64;
    /// The amount up to which an HTLC is not worth a claim on the chain.
    fn claim_msat(&self) -> u64;
    /// Whether we sold something for this hash. Payments to it are income, and may not be forwarded.
    fn is_income(&self, hash: &Digest) -> bool;
    /// The amount of an unpaid invoice of ours with this hash.
    fn asked_msat(&self, _hash: &Digest) -> u64 {
        0
    }
    /// The height of the chain.
    fn height(&self) -> u32;

    /// The account of a payment, if this channel has `ledger`.
    fn account<'a>(&'a self, hash: &Digest, ledger: &'a Ledger) -> Account<'a> {
        let mut ledgers = self.elsewhere(hash);
        ledgers.push(ledger);
        Account { hash: *hash, ledgers, is_income: self.is_income(hash), height: self.height() }
    }
}

/// The cost of a change, in millisatoshi.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Each part, the rule that limits it, and the payment.
    pub parts: Vec<(Rule, Option<Digest>, u64)>,
    /// The amount refunded to the daily allowance.
    pub returned_msat: u64,
    /// [`Ledger::close`] these in the other channels.
    pub paid: Vec<Paid>,
}

/// A payment that has ended in all channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Paid {
    pub hash: Digest,
    pub offered_msat: u64,
    /// The part of it that no incoming HTLC covered, and how much of that was charged to the daily allowance.
    pub msat: u64,
    pub charged_msat: u64,
    pub came_in_msat: u64,
    /// The same if it is a payment to us, and otherwise 0.
    pub received_msat: u64,
}

impl Cost {
    pub fn total_msat(&self) -> u64 {
        self.parts.iter().fold(0, |sum, (.., msat)| sum.saturating_add(*msat))
    }
}

/// Compares a ledger with the one before, and closes the accounts of payments that are over. `is_complete` tells whether
/// `before` has all commitments that can be broadcast. It lacks those that an earlier version has signed, so there is
/// nothing to compare with, and an operator has to confirm the balance.
pub fn compare(before: &Ledger, after: &mut Ledger, is_complete: bool, payments: &impl Payments) -> Cost {
    let mut cost = Cost::default();
    after.mark_untimely(before, payments.height());
    if !is_complete {
        after.book_msat = after.worth().unwrap_or(after.book_msat);
        return cost;
    }
    after.mark_strays(before, |hash| payments.account(hash, before).exposed_msat() > payments.ordered_msat(hash));
    after.charge_balance(before, &mut cost);
    let new: Vec<Listed> = after.new_outgoing(before).collect();
    for hash in before.hashes().union(&after.hashes()) {
        if !after.agrees(before, hash) {
            after.charge_payment(before, hash, &new, payments, &mut cost);
        }
    }
    // The last HTLC of a payment may just have failed here, so `before` counts too.
    let hashes = [before.hashes(), after.hashes()];
    after.close_accounts(hashes[0].union(&hashes[1]).copied(), payments, &mut cost);
    cost
}

impl Ledger {
    /// Forgets the charges of earlier days. The allowance resets each day, so they are never refunded.
    pub fn begin_day(&mut self, day: u64) {
        if self.charged_on != day {
            self.charges.clear();
            self.charged_on = day;
        }
    }

    /// The day of its last commitment or revocation.
    pub fn changed_on(&self) -> u64 {
        self.charged_on
    }

    /// Waives a cost: the daily allowance neither pays it nor gets a refund for it later.
    pub fn waive(&mut self, cost: &mut Cost) {
        for (_, payment, msat) in cost.parts.drain(..) {
            self.charges.entry(payment).and_modify(|charged| *charged = charged.saturating_sub(msat));
        }
    }

    /// Forgets a payment that is over in all channels. Its [leftovers](Self::has_only_leftovers) stay.
    pub fn close(&mut self, hash: &Digest) {
        let paid = self.sums(hash, true, |state, _| state == State::Settled).max().unwrap_or(0);
        // To the millisatoshi, although commitments round. Otherwise, a peer could keep the fraction of every payment.
        let received = self.sums(hash, false, |state, _| state == State::Settled).min().unwrap_or(0);
        self.book_msat = self.book_msat.saturating_sub_unsigned(paid).saturating_add_unsigned(received);
        let payment = self.range(hash);
        self.htlcs.extract_if(payment, |htlc| !htlc.is_pending()).for_each(drop);
        self.charges.remove(&Some(*hash));
        self.book_msat = self.book_msat.max(self.worth().unwrap_or(i64::MIN));
    }

    /// Otherwise, a thief could swap the cover of an old payment for an HTLC that expires before any rescue. Or
    /// choose one that outlasts the block with its preimage in a pruned bitcoind. LDK accepts at most 2016 blocks.
    fn mark_untimely(&mut self, before: &Self, height: u32) {
        // Without a block, the signer knows no height.
        let latest = if height == 0 { u32::MAX } else { height + MOST_BLOCKS };
        let groups = self.htlcs.chunk_by_mut(|one, other| one.listed == other.listed);
        for equal in groups.filter(|equal| !equal[0].listed.outgoing) {
            let known = &before.htlcs[before.equal_to(&equal[0].listed)];
            if (height + EXPIRY_DELTA..=latest).contains(&equal[0].listed.expiry) && known.iter().all(Htlc::is_timely) {
                continue;
            }
            // Of equal HTLCs, the last ends first. So the node can fail a late one without losing its cover.
            let is_cover = |htlc: &Htlc| htlc.is_pending() && htlc.is_timely();
            let in_time = known.iter().filter(|htlc| is_cover(htlc)).count();
            equal.iter_mut().filter(|htlc| is_cover(htlc)).skip(in_time).for_each(|htlc| htlc.states |= UNTIMELY);
        }
    }

    /// Anybody can send an HTLC with the hash of a payment that has lost its cover or outlasted its order. If that counted
    /// as a gain, failing it would be a loss, and the refusal would hold the channel that it came through.
    pub fn mark_strays(&mut self, before: &Self, is_exposed: impl Fn(&Digest) -> bool) {
        let groups = self.htlcs.chunk_by_mut(|one, other| one.listed == other.listed);
        for equal in groups.filter(|equal| !equal[0].listed.outgoing) {
            let (hash, known) = (equal[0].listed.hash, &before.htlcs[before.equal_to(&equal[0].listed)]);
            if equal.len() > known.len() && (known.iter().any(|htlc| htlc.states & STRAY != 0) || is_exposed(&hash)) {
                equal[known.len()..].iter_mut().for_each(|htlc| htlc.states |= STRAY);
            }
        }
    }

    /// Refuses if `cost` has relied on HTLCs that were marked as strays since [`compare`].
    pub fn check_strays(
        &self,
        before: &Self,
        new: &[Listed],
        payments: &impl Payments,
        cost: &Cost,
    ) -> Result<(), Refusal> {
        let strays = self.htlcs.iter().filter(|htlc| htlc.states & STRAY != 0);
        let hashes: BTreeSet<_> = strays.map(|htlc| htlc.listed.hash).collect();
        let (mut scratch, mut again) = (None, Cost::default());
        for hash in hashes.iter().filter(|hash| !self.agrees(before, hash)) {
            scratch.get_or_insert_with(|| self.clone()).charge_payment(before, hash, new, payments, &mut again);
        }
        match again.parts.iter().all(|part| cost.parts.contains(part)) {
            true => Ok(()),
            false => {
                Rule::PaymentCovered.refuse("a payment relies on a new incoming HTLC that no watchtower could claim")
            }
        }
    }

    fn charge_balance(&mut self, before: &Self, cost: &mut Cost) {
        let Some(worth) = self.worth() else { return };
        if worth.saturating_add_unsigned(ROUNDING_MSAT) < self.book_msat {
            // An outgoing HTLC that every commitment had, and that at least one now lacks.
            let is_unproven = |Htlc { listed, .. }: &Htlc| {
                let is_gone = before.agrees(before, &listed.hash) && !self.agrees(before, &listed.hash);
                listed.outgoing && is_gone && self.of(&listed.hash).iter().all(|htlc| htlc.preimage.is_none())
            };
            let rule = if before.htlcs.iter().any(is_unproven) { Rule::PaymentPreimage } else { Rule::Balance };
            let lost_msat = self.book_msat.abs_diff(worth);
            self.charge(rule, None, lost_msat, cost);
            self.book_msat = worth;
        } else if worth > self.book_msat {
            // A request could hide the preimage of an incoming payment. That is income, and must not refill the
            // allowance.
            let came_in = |Htlc { listed, .. }: &Htlc| !listed.outgoing && !self.agrees(before, &listed.hash);
            if self.charges.contains_key(&None) && !before.htlcs.iter().any(came_in) {
                self.give_back(None, self.book_msat.abs_diff(worth), cost);
            }
            self.book_msat = worth;
        }
    }

    fn charge(&mut self, rule: Rule, payment: Option<Digest>, msat: u64, cost: &mut Cost) {
        cost.parts.push((rule, payment, msat));
        let charged = self.charges.entry(payment).or_default();
        *charged = charged.saturating_add(msat);
    }

    /// Refunds the daily allowance, up to the amount that it was charged.
    fn give_back(&mut self, payment: Option<Digest>, msat: u64, cost: &mut Cost) {
        if let Some(charged) = self.charges.get_mut(&payment) {
            let back = msat.min(*charged);
            *charged -= back;
            cost.returned_msat += back;
        }
    }

    /// Whether a payment has not changed. This saves time when there are many.
    fn agrees(&self, before: &Self, hash: &Digest) -> bool {
        self.is_enforceable() == before.is_enforceable()
            && self.ends(hash).eq(before.ends(hash))
            && self.ends(hash).all(|(_, state)| state.is_some())
    }

    /// Each HTLC of a payment, and its state if that is the same in every transaction.
    fn ends(&self, hash: &Digest) -> impl Iterator<Item = (Listed, Option<State>)> {
        self.of(hash).iter().map(move |htlc| {
            let mut states = self.places().map(|place| htlc.state(place));
            let first = states.next();
            (htlc.listed, first.filter(|first| states.all(|state| state == *first)))
        })
    }

    fn charge_payment(
        &mut self,
        before: &Self,
        hash: &Digest,
        new: &[Listed],
        payments: &impl Payments,
        cost: &mut Cost,
    ) {
        let (was, is) = (payments.account(hash, before), payments.account(hash, self));
        let ordered_msat = payments.ordered_msat(hash);
        let new: Vec<_> = new.iter().filter(|htlc| htlc.hash == *hash).copied().collect();
        let soon = |account: &Account<'_>| account.exposed_soon_msat().max(ordered_msat);
        let late_msat = if new.is_empty() { 0 } else { soon(&is).saturating_sub(soon(&was)) };
        let change = match is.change_from(&was, ordered_msat) {
            Change::Loss(..) if new.is_empty() => {
                // Abandoned HTLCs need no cover. Excusing their amount instead would uncover HTLCs that expire later.
                let others = payments.elsewhere(hash).into_iter();
                let others: Vec<_> = others.map(|ledger| ledger.without_abandoned(payments.claim_msat())).collect();
                let others: Vec<&Ledger> = others.iter().map(|ledger| &**ledger).collect();
                let was = Account { ledgers: others.iter().copied().chain([before]).collect(), ..was };
                let is = Account { ledgers: others.iter().copied().chain([&*self]).collect(), ..is };
                is.change_from(&was, ordered_msat.saturating_add(payments.lapsed_msat(hash)))
            }
            change => change,
        };
        let least_msat = was.least_cost_msat(new, ordered_msat).max(late_msat);
        match change {
            Change::Loss(rule, msat) => self.charge(rule, Some(*hash), msat.max(least_msat), cost),
            Change::Gain(_) if least_msat > 0 => self.charge(Rule::PaymentExpiry, Some(*hash), least_msat, cost),
            // A refund for new cover would turn the payment into a forward that the bound has never admitted.
            Change::Gain(msat) => {
                let failed_msat = was.offered_msat().saturating_sub(is.offered_msat());
                self.give_back(Some(*hash), msat.min(failed_msat), cost);
            }
        }
        if !self.has_payment(hash) {
            self.charges.remove(&Some(*hash));
        }
    }

    /// Whether this channel is done with a payment, or with a part of it.
    pub fn may_close(&self, hash: &Digest) -> bool {
        self.has_only_leftovers(hash) || self.of(hash).iter().any(|htlc| !htlc.is_pending())
    }

    /// Closes the accounts of those of these payments that are over in all channels, or whose settled part is.
    pub fn close_accounts(&mut self, hashes: impl Iterator<Item = Digest>, payments: &impl Payments, cost: &mut Cost) {
        for hash in hashes {
            if !self.may_close(&hash) {
                continue;
            }
            let account = payments.account(&hash, self);
            // Anybody can leave an HTLC pending for ever, and that must not keep back the money that has arrived.
            let has_arrived = || {
                let mut htlcs = account.ledgers.iter().flat_map(|ledger| ledger.of(&hash));
                let (msat, has_leftovers) = (account.came_in_msat(), |of: &&Ledger| of.has_only_leftovers(&hash));
                htlcs.all(|htlc| !(htlc.listed.outgoing || htlc.is_pending() && htlc.is_settled()))
                    && msat > 0
                    && (account.ledgers.iter().all(has_leftovers) || (1..=msat).contains(&payments.asked_msat(&hash)))
            };
            let paid = if account.ledgers.iter().all(|ledger| ledger.is_over(&hash)) || has_arrived() {
                let (msat, charged_msat) = (account.exposed_msat(), account.charged_msat());
                let (offered_msat, came_in_msat) = (account.offered_msat(), account.came_in_msat());
                let received_msat = if offered_msat == 0 { came_in_msat } else { 0 };
                Some(Paid { hash, offered_msat, msat, charged_msat, came_in_msat, received_msat })
            } else {
                // Only a bound counts a forward that has settled.
                account.ended_forward().filter(|_| payments.claim_msat() > 0 && payments.ordered_msat(&hash) == 0)
            };
            if let Some(paid) = paid {
                cost.paid.push(paid);
                self.close(&hash);
            }
        }
    }
}
