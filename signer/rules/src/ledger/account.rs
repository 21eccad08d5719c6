//! What one payment can cost us, over all channels: `payment-covered`, `payment-expiry`.

use std::collections::BTreeSet;

use super::{
    FORFEITED, Htlc, Ledger, Listed, STRAY, State,
    cost::{EXPIRED, EXPIRY_DELTA},
};
use crate::{Rule, bytes::Digest};

/// The watchtower claims an incoming HTLC this many blocks before it expires.
const DEFENCE: u32 = 30;

/// Everything that the worst case of a payment depends on. A request that changes any of it must pass
/// [`Self::loss_since`].
pub struct Account<'a> {
    pub hash: Digest,
    /// The ledgers of all channels with HTLCs of this hash.
    pub ledgers: Vec<&'a Ledger>,
    /// We have sold something for this hash, so payments to it cover nothing.
    pub is_income: bool,
    /// The height of the chain.
    pub height: u32,
}

impl Account<'_> {
    /// Returns by how much the worst case has grown, and the rule against that. `repaid_msat` need no cover.
    pub(crate) fn loss_since(&self, before: &Self, repaid_msat: u64) -> Option<(Rule, u64)> {
        let (was, is) = (before.exposed_msat().max(repaid_msat), self.exposed_msat().max(repaid_msat));
        // Time alone makes the worst case a total loss. Even then, we must not give up what a claimed payment owes us.
        let claimed_msat = self.outgoing(|state, _| state == State::Settled);
        // Nor may we settle an HTLC that has outlived its cover. An honest node has closed that channel long before.
        let is_stale = |htlc: &Htlc| htlc.listed.expiry.saturating_add(EXPIRY_DELTA - EXPIRED) <= self.height;
        let stale = |account: &Self| account.outgoing(|state, htlc| state == State::Settled && is_stale(htlc));
        let in_time_msat = claimed_msat.saturating_sub(stale(self).saturating_sub(stale(before)));
        let owed = |account: &Self, msat: u64| msat.saturating_sub(account.incoming(|_| true)).max(repaid_msat);
        let forgiven_msat = owed(self, claimed_msat).saturating_sub(owed(before, in_time_msat));
        if is <= was && forgiven_msat == 0 {
            return None;
        }
        let is_uncovered = forgiven_msat > 0 || self.exposed_now() > before.exposed_now();
        let rule = if is_uncovered { Rule::PaymentCovered } else { Rule::PaymentExpiry };
        Some((rule, is.saturating_sub(was).max(forgiven_msat)))
    }

    /// The least that new outgoing HTLCs cost. Nobody has paid for a loss that time has caused, so they cannot take the
    /// place of the HTLCs that it concerns.
    pub(crate) fn least_cost_msat(&self, new: Vec<Listed>, repaid_msat: u64) -> u64 {
        if new.is_empty() {
            return 0;
        }
        let exposed_msat = self.exposed_msat();
        if exposed_msat <= repaid_msat {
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

    /// The most that has left, or can still leave.
    pub fn offered_msat(&self) -> u64 {
        self.ledgers.iter().map(|ledger| ledger.offered_msat(&self.hash)).fold(0, u64::saturating_add)
    }

    /// The outgoing amount that no incoming HTLC covers, if the peers claim it at the worst moment.
    pub(crate) fn exposed_msat(&self) -> u64 {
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

    pub(crate) fn cover_msat(&self) -> u64 {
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
