//! Whether an incoming HTLC would cover a forward. The node asks before it offers the outgoing HTLC.

use std::borrow::Cow;

use super::{
    Account, Htlc, Ledger, Listed, STRAY,
    cost::{EXPIRY_DELTA, Payments},
};
use crate::{bytes::Digest, limits::MOST_BLOCKS};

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

    /// Whether such an incoming HTLC had enough time left when it came. An honest node fails all others.
    pub fn came_in_time(&self, htlc: &Listed) -> bool {
        self.htlcs[self.equal_to(htlc)].iter().any(|htlc| htlc.is_pending() && htlc.is_timely())
    }

    /// The sum of a payment's incoming HTLCs that are pending, and whose forward may still be waiting.
    pub(crate) fn forwardable_msat(&self, hash: &Digest, tip: u32) -> u64 {
        let waits = |htlc: &&Htlc| {
            !htlc.listed.outgoing && htlc.is_pending() && htlc.is_timely() && htlc.listed.expiry > tip + EXPIRY_DELTA
        };
        self.of(hash).iter().filter(waits).map(|htlc| htlc.listed.amount_msat).fold(0, u64::saturating_add)
    }

    /// Whether we have claimed an HTLC of up to `msat` on the chain, although its forward may still be waiting.
    pub(crate) fn has_claimed_early(&self, hash: &Digest, msat: u64, tip: u32) -> bool {
        let is_early = |htlc: &Htlc| htlc.is_settled() && htlc.listed.may_be_forwarded(tip);
        self.ended && self.of(hash).iter().any(|htlc| is_early(htlc) && htlc.listed.amount_msat <= msat)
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

    /// Whether any transaction that can be broadcast has paid out a part of a payment.
    pub fn has_paid(&self, hash: &Digest) -> bool {
        self.of(hash).iter().any(|htlc| htlc.listed.outgoing && htlc.is_settled())
    }

    /// What this channel has brought in for a payment, or can still claim.
    pub(crate) fn cover_msat(&self, hash: &Digest, height: u32) -> u64 {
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
