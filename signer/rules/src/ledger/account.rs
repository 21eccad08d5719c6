//! What one payment can cost us, over all channels: `payment-covered`, `payment-expiry`.

use std::collections::BTreeSet;

use super::{
    FORFEITED, Htlc, Ledger, Listed, STRAY, State,
    cost::{EXPIRED, EXPIRY_DELTA, Paid},
};
use crate::{Rule, bytes::Digest};

/// The watchtower claims an incoming HTLC this many blocks before it expires.
const DEFENCE: u32 = 30;
/// An HTLC that a close has left is unlikely to be claimed this many blocks after its expiry.
const ABANDONED: u32 = 144;

/// Everything that the worst case of a payment depends on. A request that changes any of it must pass
/// [`Self::change_from`].
pub struct Account<'a> {
    pub hash: Digest,
    /// The ledgers of all channels with HTLCs of this hash.
    pub ledgers: Vec<&'a Ledger>,
    /// We have sold something for this hash, so payments to it cover nothing.
    pub is_income: bool,
    /// The height of the chain.
    pub height: u32,
}

/// How a request changes the worst case of a payment, in millisatoshi.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Loss(Rule, u64),
    Gain(u64),
}

impl Account<'_> {
    /// `ordered_msat` may be paid without an incoming payment to cover it.
    pub fn change_from(&self, before: &Self, ordered_msat: u64) -> Change {
        let (was, is) = (before.exposed_msat().max(ordered_msat), self.exposed_msat().max(ordered_msat));
        // Time alone makes the worst case a total loss. Even then, we must not give up what a claimed payment owes us.
        let claimed_msat = self.outgoing(|state, _| state == State::Settled);
        // Nor may we settle an HTLC that has outlived its cover. An honest node has closed that channel long before.
        let is_stale = |htlc: &Htlc| htlc.listed.expiry.saturating_add(EXPIRY_DELTA - EXPIRED) <= self.height;
        let stale = |account: &Self| account.outgoing(|state, htlc| state == State::Settled && is_stale(htlc));
        let in_time_msat = claimed_msat.saturating_sub(stale(self).saturating_sub(stale(before)));
        let owed = |account: &Self, msat: u64| msat.saturating_sub(account.incoming(|_| true)).max(ordered_msat);
        let forgiven_msat = owed(self, claimed_msat).saturating_sub(owed(before, in_time_msat));
        if is <= was && forgiven_msat == 0 {
            return Change::Gain(was - is);
        }
        let is_uncovered = forgiven_msat > 0 || self.exposed_now() > before.exposed_now();
        let rule = if is_uncovered { Rule::PaymentCovered } else { Rule::PaymentExpiry };
        Change::Loss(rule, is.saturating_sub(was).max(forgiven_msat))
    }

    /// The least that new outgoing HTLCs cost. Nobody has paid for a loss that time has caused, so they cannot take the
    /// place of the HTLCs that it concerns.
    pub fn least_cost_msat(&self, new: Vec<Listed>, ordered_msat: u64) -> u64 {
        if new.is_empty() {
            return 0;
        }
        let exposed_msat = self.exposed_msat();
        if exposed_msat <= self.charged_msat().saturating_add(ordered_msat) {
            return 0;
        }
        let new = Ledger::offering(new);
        let ledgers = self.ledgers.iter().copied().chain([&new]).collect();
        Account { ledgers, ..*self }.exposed_msat().saturating_sub(exposed_msat)
    }

    /// The exposure without the incoming HTLCs that a watchtower should be claiming by now. No new HTLC may rely on those,
    /// not even by taking over the cover of an earlier one.
    pub(super) fn exposed_soon_msat(&self) -> u64 {
        Account { height: self.height + DEFENCE - EXPIRED, ledgers: self.ledgers.clone(), ..*self }.exposed_msat()
    }

    /// What the daily allowance has paid for it.
    pub fn charged_msat(&self) -> u64 {
        let charges = self.ledgers.iter().filter_map(|ledger| ledger.charges.get(&Some(self.hash)).copied());
        charges.fold(0, u64::saturating_add)
    }

    /// The most that has left, or can still leave.
    pub fn offered_msat(&self) -> u64 {
        self.ledgers.iter().map(|ledger| ledger.offered_msat(&self.hash)).fold(0, u64::saturating_add)
    }

    /// The least that we have claimed, whichever transactions confirm.
    pub fn settled_cover_msat(&self) -> u64 {
        self.incoming(|_| false)
    }

    /// The same, even as income.
    pub(super) fn came_in_msat(&self) -> u64 {
        Account { is_income: false, ledgers: self.ledgers.clone(), ..*self }.settled_cover_msat()
    }

    /// The settled HTLCs of a forward, if the pending ones no longer concern them. Anybody can keep an HTLC with its hash
    /// pending, and that must not keep the forward in the bound.
    pub(super) fn ended_forward(&self) -> Option<Paid> {
        let htlcs = || self.ledgers.iter().flat_map(|of| of.of(&self.hash).iter().map(|htlc| (of.ended, htlc)));
        let (offered_msat, came_in_msat) = (self.outgoing(|state, _| state == State::Settled), self.came_in_msat());
        let is_half_settled = |(_, htlc): (bool, &Htlc)| htlc.is_pending() && htlc.is_settled();
        if offered_msat == 0 || self.charged_msat() > 0 || htlcs().any(is_half_settled) {
            return None;
        }
        let msat = offered_msat.saturating_sub(self.settled_cover_msat());
        let is_left = |htlc: &Htlc| !htlc.is_timely() || htlc.listed.expiry.saturating_add(ABANDONED) < self.height;
        let is_abandoned = htlcs().all(|(ended, htlc)| !htlc.is_pending() || ended && is_left(htlc));
        let is_repaid = || {
            let rest = |of: &&Ledger| {
                let stays = |htlc: &&Htlc| htlc.is_pending() && !(of.ended && htlc.listed.outgoing);
                let htlcs = of.of(&self.hash).iter().filter(stays).cloned().collect();
                Ledger { htlcs, backed: of.backed, balances: of.balances, ended: of.ended, ..Ledger::default() }
            };
            let rest: Vec<_> = self.ledgers.iter().map(rest).collect();
            Account { ledgers: rest.iter().collect(), ..*self }.exposed_msat() == 0
        };
        let paid = Paid { hash: self.hash, offered_msat, msat, charged_msat: 0, came_in_msat, received_msat: 0 };
        (is_abandoned || msat == 0 && is_repaid()).then_some(paid)
    }

    /// The outgoing amount that no incoming HTLC covers, if the peers claim it at the worst moment.
    pub fn exposed_msat(&self) -> u64 {
        let htlcs = self.ledgers.iter().flat_map(|ledger| ledger.of(&self.hash));
        let moments: BTreeSet<u32> = htlcs.filter(|htlc| htlc.listed.outgoing).map(|htlc| htlc.listed.expiry).collect();
        let exposed_at = |moment: u32| {
            let until = moment.saturating_add(EXPIRY_DELTA).max(self.height + EXPIRED + 1);
            // A claimed HTLC keeps its expiry here, so that its cover cannot be swapped for a shorter one.
            let outgoing_msat = self.outgoing(|state, htlc| state != State::Absent && htlc.listed.expiry >= moment);
            outgoing_msat.saturating_sub(self.incoming(|htlc| htlc.listed.expiry >= until && htlc.is_timely()))
        };
        moments.into_iter().map(exposed_at).max().unwrap_or(0)
    }

    /// The outgoing amount that no incoming HTLC covers, if the peers claim it now.
    fn exposed_now(&self) -> u64 {
        self.offered_msat().saturating_sub(self.cover_msat())
    }

    pub(super) fn cover_msat(&self) -> u64 {
        self.incoming(|htlc| htlc.listed.expiry > self.height + EXPIRED)
    }

    /// The most that the peers get with these outgoing HTLCs, whichever transactions confirm.
    fn outgoing(&self, counts: impl Fn(State, &Htlc) -> bool) -> u64 {
        let counts = |state, htlc: &Htlc| htlc.states & FORFEITED == 0 && counts(state, htlc);
        let most = |ledger: &&Ledger| ledger.sums(&self.hash, true, counts).max().unwrap_or(0);
        self.ledgers.iter().map(most).fold(0, u64::saturating_add)
    }

    /// The least that we have claimed, or can claim with these pending HTLCs, whichever transactions confirm.
    fn incoming(&self, is_claimable: impl Fn(&Htlc) -> bool) -> u64 {
        let is_claimable = |htlc: &Htlc| htlc.states & STRAY == 0 && is_claimable(htlc);
        let counts = |state, htlc: &Htlc| state == State::Settled || state == State::Pending && is_claimable(htlc);
        let least = |ledger: &&Ledger| ledger.sums(&self.hash, false, counts).min().unwrap_or(0);
        let covering = self.ledgers.iter().filter(|ledger| !self.is_income && ledger.is_enforceable());
        covering.map(least).fold(0, u64::saturating_add)
    }
}
