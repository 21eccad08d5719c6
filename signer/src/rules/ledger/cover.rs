//! Whether an incoming HTLC would cover a forward. The node asks before it offers the outgoing HTLC.

use std::borrow::Cow;

use super::{
    Account, Htlc, Ledger, Listed, STRAY, State,
    cost::{EXPIRY_DELTA, Payments},
};
use crate::rules::{bytes::Digest, chain::MOST_BLOCKS};

impl Listed {
    /// Whether this is an incoming HTLC whose forward may still be waiting for a slow next peer.
    pub fn may_be_forwarded(&self, tip: u32) -> bool {
        !self.outgoing && (tip + EXPIRY_DELTA + 1..=tip + MOST_BLOCKS).contains(&self.expiry)
    }
}

impl Ledger {
    /// Whether a pending HTLC [may be forwarded](Listed::may_be_forwarded).
    pub fn may_forward(&self, tip: u32) -> bool {
        self.htlcs.iter().any(|htlc| htlc.is_pending() && htlc.listed.may_be_forwarded(tip))
    }

    /// How many such HTLCs a payment has.
    pub fn forwardable(&self, hash: &Digest, tip: u32) -> usize {
        self.of(hash).iter().filter(|htlc| htlc.is_pending() && htlc.listed.may_be_forwarded(tip)).count()
    }

    /// Leaves out the outgoing HTLCs that a close has left, and that are not worth a claim. The close's cost includes them.
    pub(super) fn without_abandoned(&self, claim_msat: u64) -> Cow<'_, Self> {
        let mut ledger = Cow::Borrowed(self);
        if self.ended {
            let stays =
                |htlc: &Htlc| !htlc.listed.outgoing || !htlc.is_pending() || htlc.listed.amount_msat > claim_msat;
            ledger.to_mut().htlcs.retain(stays);
        }
        ledger
    }

    /// Whether a payment has gained cover since `before` without a new HTLC, which could have been marked as a stray: a
    /// stray is settled, or an HTLC that only one side had settled is pending again.
    pub fn adds_uncounted_cover(&self, before: &Self, hash: &Digest) -> bool {
        let is_settled_stray = |state: State, htlc: &Htlc| state == State::Settled && htlc.states & STRAY != 0;
        let most = |of: &Self| of.sums(hash, false, is_settled_stray).max().unwrap_or(0);
        let least = |of: &Self| of.sums(hash, false, is_settled_stray).min().unwrap_or(0);
        let is_cover = |htlc: &Htlc| !htlc.listed.outgoing && htlc.is_pending() && htlc.states & STRAY == 0;
        let count = |htlcs: &[Htlc]| htlcs.iter().filter(|htlc| is_cover(htlc)).count();
        let mut groups = self.of(hash).chunk_by(|one, other| one.listed == other.listed);
        most(self) > most(before)
            || least(self) > least(before)
            || groups.any(|equal| count(equal) > count(&before.htlcs[before.equal_to(&equal[0].listed)]))
    }

    /// What this channel has brought in for a payment, or can still claim.
    pub fn cover_msat(&self, hash: &Digest, height: u32) -> u64 {
        Account { hash: *hash, ledgers: vec![self], is_income: false, height }.cover_msat()
    }

    /// Whether `incoming`, an HTLC of this channel, covers an outgoing one of the same amount that expires at `expiry`.
    ///
    /// Other HTLCs of the payment do not count. Each may have an outgoing one that the signer has not seen yet.
    pub fn covers(&self, incoming: &Listed, expiry: u32, payments: &impl Payments) -> bool {
        let mut alone = self.clone();
        alone.htlcs.retain(|htlc| htlc.listed == *incoming && htlc.is_pending());
        let next = Self::offering(vec![Listed { outgoing: true, expiry, ..*incoming }]);
        let account = Account { ledgers: vec![&alone, &next], ..payments.account(&incoming.hash, self) };
        // It may be any of several equal ones.
        alone.htlcs.iter().all(|htlc: &Htlc| htlc.is_timely() && htlc.states & STRAY == 0)
            && account.exposed_msat() == 0
    }
}
