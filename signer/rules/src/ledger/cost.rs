//! How a step of one channel changes the worst case of a forward.

use super::{Account, Htlc, Ledger, Listed, STRAY, UNTIMELY};
use crate::{Rule, bytes::Digest, limits::MOST_BLOCKS};

/// The peer may claim an outgoing HTLC until it expires. Then we need this many blocks to claim the incoming one. LDK
/// forwards with at least 48.
pub(crate) const EXPIRY_DELTA: u32 = 40;
/// From this many blocks before its expiry, an incoming HTLC covers nothing. LDK fails it then to save its channel, even if
/// the outgoing HTLC is still pending.
pub const EXPIRED: u32 = 6;

/// The rules' view of payments outside one channel.
pub trait Payments {
    /// The ledgers of all other channels with HTLCs of this hash.
    fn elsewhere(&self, hash: &Digest) -> Vec<&Ledger>;
    /// The amount that needs no incoming HTLC to cover it, because something else has paid for it.
    fn repaid_msat(&self, hash: &Digest) -> u64;
    /// The [cover that has gone with closed channels](crate::spending::lapsed).
    fn lapsed_msat(&self, hash: &Digest) -> u64;
    /// The amount up to which an HTLC is not worth a claim on the chain.
    fn claim_msat(&self) -> u64;
    /// Whether we sold something for this hash. Payments to it are income, and may not be forwarded.
    fn is_income(&self, hash: &Digest) -> bool;
    /// The height of the chain.
    fn height(&self) -> u32;

    /// The account of a payment, if this channel has `ledger`.
    fn account<'a>(&'a self, hash: &Digest, ledger: &'a Ledger) -> Account<'a> {
        let mut ledgers = self.elsewhere(hash);
        ledgers.push(ledger);
        Account { hash: *hash, ledgers, is_income: self.is_income(hash), height: self.height() }
    }
}

impl Ledger {
    /// Otherwise, a thief could swap the cover of an old payment for an HTLC that expires before any rescue. Or
    /// choose one that outlasts the block with its preimage in a pruned bitcoind. LDK accepts at most 2016 blocks.
    pub(crate) fn mark_untimely(&mut self, before: &Self, height: u32) {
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

    /// Anybody can send an HTLC with the hash of a payment that has lost its cover. If that counted
    /// as a gain, failing it would be a loss, and the refusal would hold the channel that it came through.
    pub(crate) fn mark_strays(&mut self, before: &Self, is_exposed: impl Fn(&Digest) -> bool) {
        let groups = self.htlcs.chunk_by_mut(|one, other| one.listed == other.listed);
        for equal in groups.filter(|equal| !equal[0].listed.outgoing) {
            let (hash, known) = (equal[0].listed.hash, &before.htlcs[before.equal_to(&equal[0].listed)]);
            if equal.len() > known.len() && (known.iter().any(|htlc| htlc.states & STRAY != 0) || is_exposed(&hash)) {
                equal[known.len()..].iter_mut().for_each(|htlc| htlc.states |= STRAY);
            }
        }
    }

    /// Whether an outgoing HTLC that every transaction of `before` had is now missing in one, without its preimage.
    pub(crate) fn has_dropped_unproven(&self, before: &Self) -> bool {
        before.htlcs.iter().any(|Htlc { listed, .. }| {
            let is_gone = before.agrees(before, &listed.hash) && !self.agrees(before, &listed.hash);
            listed.outgoing && is_gone && self.of(&listed.hash).iter().all(|htlc| htlc.preimage.is_none())
        })
    }

    /// Returns how much more of a forward is uncovered than in `before`, and the rule against that. `new` are the step's
    /// new outgoing HTLCs.
    pub(crate) fn uncovered(
        &self,
        before: &Self,
        hash: &Digest,
        new: &[Listed],
        payments: &impl Payments,
    ) -> (Rule, u64) {
        let (was, is) = (payments.account(hash, before), payments.account(hash, self));
        let repaid_msat = payments.repaid_msat(hash);
        let new: Vec<_> = new.iter().filter(|htlc| htlc.hash == *hash).copied().collect();
        let soon = |account: &Account<'_>| account.exposed_soon_msat().max(repaid_msat);
        let late_msat = if new.is_empty() { 0 } else { soon(&is).saturating_sub(soon(&was)) };
        let mut loss = is.loss_since(&was, repaid_msat);
        if loss.is_some() && new.is_empty() {
            // Abandoned HTLCs need no cover. Excusing their amount instead would uncover HTLCs that expire later.
            let others = payments.elsewhere(hash).into_iter();
            let others: Vec<_> = others.map(|ledger| ledger.without_abandoned(payments.claim_msat())).collect();
            let others: Vec<&Ledger> = others.iter().map(|ledger| &**ledger).collect();
            let was = Account { ledgers: others.iter().copied().chain([before]).collect(), ..was };
            let is = Account { ledgers: others.iter().copied().chain([self]).collect(), ..is };
            loss = is.loss_since(&was, repaid_msat.saturating_add(payments.lapsed_msat(hash)));
        }
        let (rule, msat) = loss.unwrap_or((Rule::PaymentExpiry, 0));
        (rule, msat.max(was.least_cost_msat(new, repaid_msat)).max(late_msat))
    }
}
