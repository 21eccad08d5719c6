//! Tells an honest node to stop before the bound would refuse a commitment, which LDK could not take back.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{
    Bound, Stake, check_stake, late_claims_msat, quota,
    risk::{View, breach_sat, is_unconfirmed, may_pay_too_little, unclaimed},
    watch::HTLC_OUTPUT,
};
use crate::rules::{
    Refusal, Rule,
    channel::{ChannelState, Digest},
    ledger::Listed,
    spending::{Books, settle::ANY},
};

/// The node accepts channels up to this share of the bound.
const CHANNELS_PERCENT: u64 = 50;
/// A peer's channel counts only once it confirms, and HTLCs may have taken their whole share by then.
const UNCONFIRMED_PERCENT: u64 = 15;
/// It adds HTLCs up to this share. The rest is for on-chain fees, and for payments with more parts than expected.
const HTLCS_PERCENT: u64 = 75;
/// Forwards stop earlier, because strangers can hold them for days, and must not block our own payments.
const FORWARDS_PERCENT: u64 = 70;
const EXPECTED_PARTS: u64 = 2;
/// How long a payment keeps its room. A leader that dies never reports its end.
const PAYMENT_MS: u64 = 300 * 1000;
const SWEEP_MS: u64 = 10 * 1000;

/// Room for HTLCs that this signer has agreed to, and that no commitment has yet. It permits nothing, so it is not stored.
#[derive(Clone, Default)]
pub struct Expected {
    payments: BTreeMap<Digest, (u64, Stake)>,
    /// The next peer can delay a forward for as long as its incoming HTLC lasts. Parts look alike, so the largest come
    /// first, and stay longest.
    forwards: BTreeMap<Digest, Vec<Stake>>,
    /// The sum over both.
    stake: Stake,
    /// What the incoming payments added to the stake when they last had room. The node may have claimed those.
    accepted_sat: u64,
    swept_ms: u64,
}

impl Expected {
    /// An HTLC of this payment is in a commitment now, or never will be.
    pub fn remove(&mut self, hash: &Digest) {
        let payment = self.payments.remove(hash).unwrap_or_default().1;
        let forward = self.forwards.get_mut(hash).and_then(Vec::pop);
        self.stake = self.stake - payment - forward.unwrap_or_default();
    }

    /// Adds `more` to the sum if it fits.
    fn add(&mut self, books: &dyn Books, more: Stake, percent: u64) -> Result<(), Refusal> {
        self.check(books, more, percent)?;
        self.stake = self.stake + more;
        Ok(())
    }

    fn check(&mut self, books: &dyn Books, more: Stake, percent: u64) -> Result<(), Refusal> {
        let counted = match books.bound() {
            None => View::of(books).total(may_pay_too_little),
            Some(_) => {
                // Declined HTLCs cost their peers nothing, and must not block our payments.
                let most_sat = if percent == FORWARDS_PERCENT { u64::MAX } else { self.accepted_sat };
                books.stake() + Stake { sat: unclaimed_sat(books).min(most_sat), ..Stake::default() }
            }
        };
        let check = |expected: Stake| {
            let all = counted + expected + more;
            // The reserve needs a margin too: if it lacks one satoshi, all forwards count in full.
            check_stake(books, Stake { reserve_sat: all.reserve_sat.saturating_mul(100) / percent, ..all }, percent)
        };
        if self.swept_ms.abs_diff(books.now_ms()) > SWEEP_MS || check(self.stake).is_err() {
            self.sweep(books);
            check(self.stake)?;
        }
        Ok(())
    }

    /// Frees the room of HTLCs that can no longer come.
    fn sweep(&mut self, books: &dyn Books) {
        self.swept_ms = books.now_ms();
        self.payments.retain(|_, (until_ms, _)| *until_ms > books.now_ms());
        self.forwards.retain(|hash, parts| {
            let ledgers = books.ledgers_with(hash, &ANY);
            parts.truncate(ledgers.iter().map(|ledger| ledger.forwardable(hash, books.chain().height)).sum());
            !parts.is_empty()
        });
        let all = self.payments.values().map(|(_, stake)| stake).chain(self.forwards.values().flatten());
        self.stake = all.fold(Stake::default(), |sum, stake| sum + *stake);
    }
}

/// How much all unconfirmed channels together may take. One channel takes `channel_sat`.
pub(super) fn for_channels(bound_sat: u64, used_sat: u64, channel_sat: u64) -> u64 {
    let left_sat = (bound_sat / 100 * CHANNELS_PERCENT).saturating_sub(used_sat);
    left_sat.min(channel_sat.max(bound_sat / 100 * UNCONFIRMED_PERCENT))
}

/// The incoming payments that the node should fail. A penalty could lack their money, so claiming them raises the stake,
/// and that must stop where forwards do.
pub fn declined_payments(books: &dyn Books) -> Vec<Digest> {
    let (sat, mut expected) = (books.bound().map_or(0, |_| unclaimed_sat(books)), books.expected());
    if sat == 0 || expected.check(books, Stake::default(), FORWARDS_PERCENT).is_ok() {
        expected.accepted_sat = sat;
        return vec![];
    }
    let htlcs = unclaimed(books).flat_map(|(of, _)| of.ledger.htlcs());
    htlcs.filter(|(htlc, _)| !htlc.outgoing).map(|(htlc, _)| htlc.hash).collect()
}

fn unclaimed_sat(books: &dyn Books) -> u64 {
    unclaimed(books).map(|(_, sat)| sat).fold(0, u64::saturating_add)
}

/// Makes room for the HTLCs of a payment of ours.
pub fn for_payment(books: &dyn Books, hash: &Digest, msat: u64) -> Result<(), Refusal> {
    let Some(bound) = books.bound() else { return Ok(()) };
    quota::check_payment(books)?;
    let claims_sat = msat.div_ceil(1000).min(EXPECTED_PARTS * bound.claim_sat());
    let outputs_sat = bound.fee_sat(HTLC_OUTPUT * EXPECTED_PARTS);
    let stake =
        Stake { sat: claims_sat + outputs_sat, reserve_sat: bound.reserve_sat(outputs_sat, 0), forwarded_sat: 0 };
    let mut expected = books.expected();
    let (_, earlier) = expected.payments.remove(hash).unwrap_or_default();
    expected.stake = expected.stake - earlier;
    expected.add(books, stake, HTLCS_PERCENT)?;
    expected.payments.insert(*hash, (books.now_ms() + PAYMENT_MS, stake));
    Ok(())
}

/// Makes room for up to `htlcs` that come through a channel while a forward with their hash is expected, because they will
/// count as its cover too. Returns whether they fit.
pub(super) fn for_latecomers(books: &dyn Books, hash: &Digest, of: &ChannelState, htlcs: u64) -> bool {
    let mut expected = books.expected();
    let parts = expected.forwards.get(hash).into_iter().flatten();
    let sat = parts.map(|stake| stake.forwarded_sat).fold(0, u64::saturating_add);
    let Some(bound) = books.bound().filter(|_| sat > 0) else { return true };
    let more = cover(bound, of, htlcs, sat);
    let fits = expected.add(books, more, FORWARDS_PERCENT).is_ok();
    if let Some(stake) = expected.forwards.get_mut(hash).and_then(|parts| parts.first_mut()).filter(|_| fits) {
        *stake = *stake + more;
    }
    fits
}

/// Whether further cover for forwards in flight leaves the room that others were promised.
pub(super) fn for_cover(books: &dyn Books, more: Stake) -> bool {
    books.bound().is_none() || books.expected().check(books, more, FORWARDS_PERCENT).is_ok()
}

/// The most that a channel's risk grows if so many of its HTLCs cover a forward of `sat`.
fn cover(bound: Bound, of: &ChannelState, htlcs: u64, sat: u64) -> Stake {
    let is_counted = of.risk.has_forwards(Some(bound));
    let close_sat = if is_counted { 0 } else { bound.close_sat(of.ledger.most_pending().0, 0, 0) };
    Stake {
        sat: sat.min(htlcs * bound.claim_sat()) + sat.min(breach_sat(of, &of.risk, u64::MAX)),
        reserve_sat: bound.reserve_sat(close_sat, htlcs),
        forwarded_sat: 0,
    }
}

/// Makes room for a forward. `sources` have HTLCs with its hash, and it may leave through any of `onward`.
pub fn for_forward(
    books: &dyn Books,
    incoming: &Listed,
    sources: &[&ChannelState],
    onward: &[&ChannelState],
) -> Result<(), Refusal> {
    quota::check_payment(books)?;
    if late_claims_msat(books, &[*incoming]) > 0 {
        return Rule::FundingSpent.refuse("an incoming HTLC of a closed channel has the same hash");
    }
    let sat = incoming.amount_msat.div_ceil(1000);
    let is_cheap = |of: &ChannelState| books.bound().is_none() && may_pay_too_little(books, of);
    let leaves_weakly = onward.iter().any(|of| is_unconfirmed(books, of) || is_cheap(of));
    let weak = sources.iter().filter(|of| is_cheap(of)).count() as u64 + u64::from(leaves_weakly);
    let mut stake = Stake { sat: sat.saturating_mul(weak), ..Stake::default() };
    if let Some(bound) = books.bound() {
        let claim_sat = sat.min(bound.claim_sat()) + bound.fee_sat(HTLC_OUTPUT);
        let reserve_sat = bound.reserve_sat(bound.close_sat(1, 0, 0), 1);
        stake = stake + Stake { sat: claim_sat, reserve_sat, forwarded_sat: sat };
        for of in sources {
            let htlcs = of.ledger.htlcs().filter(|(htlc, _)| htlc.hash == incoming.hash && !htlc.outgoing).count();
            stake = stake + cover(bound, of, htlcs as u64, sat);
        }
    }
    if stake != Stake::default() {
        let mut expected = books.expected();
        expected.add(books, stake, FORWARDS_PERCENT)?;
        let parts = expected.forwards.entry(incoming.hash).or_default();
        parts.push(stake);
        parts.sort_by_key(|stake| Reverse(stake.sat.saturating_add(stake.forwarded_sat)));
    }
    Ok(())
}
