//! Without a bound, the daily allowance limits the forwards that no watchtower could defend: into a channel that is not on
//! the chain in time, or through one whose commitment pays too little and has no anchor.

use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet},
};

use bitcoin::FeeRate;

use super::{
    check_risk,
    risk::{has_anchors, parameters},
};
use crate::{
    Refusal,
    chain::{FUNDING_DEPTH, MOST_BLOCKS},
    channel::{ChannelState, Digest},
    ledger::{
        Listed, Part,
        cost::{Paid, Payments},
    },
    notes::Note,
    orders::Purpose,
    spending::{
        Books,
        budget::noted_msat,
        lapsed::lapsed_msat,
        settle::{ANY, OtherChannels},
    },
};

/// A watchtower that has been silent for this long defends nothing.
const SILENCE_MS: u64 = 6 * 3600 * 1000;

/// For how long after its expiry an HTLC counts. An output that is not worth a claim stays unspent for ever, and keeps
/// its payment's account open.
pub const COUNTED_BLOCKS: u32 = 2 * MOST_BLOCKS;

/// What a step is about to add to today's losses.
#[derive(Clone, Copy, Debug)]
pub struct Outlay {
    /// From the allowance.
    pub spent_msat: u64,
    /// What is missing of the payments that it ends. This has counted as a risk so far, so it alone is never refused.
    pub missing_msat: u64,
}

impl Outlay {
    fn sat(self) -> u64 {
        self.spent_msat.saturating_add(self.missing_msat).div_ceil(1000)
    }
}

/// Judges a channel's next record. `offered` are its new outgoing HTLCs.
pub fn admit(
    books: &dyn Books,
    keys_id: &[u8; 32],
    next: &mut ChannelState,
    offered: &[Listed],
    outlay: Outlay,
) -> Result<(), Refusal> {
    let before = books.channel(keys_id);
    let mut covering: BTreeSet<_> = offered.iter().flat_map(|htlc| books.channels_with(&htlc.hash)).collect();
    covering.remove(keys_id);
    let judge = |next: &ChannelState| {
        let (was, is) = (Forwards::of(books), Forwards::with(books, keys_id, next));
        let touched_sat = |forwards: &Forwards<'_>, changed: &ChannelState| {
            let channels = covering.iter().map(|other| books.channel(other)).chain([changed]);
            let weak = channels.filter(|of| is_unconfirmed(books, of) || pays_too_little(books, of));
            weak.map(|of| forwards.undefended_sat(of, pays_too_little)).fold(0, u64::saturating_add)
        };
        match touched_sat(&is, next) {
            sat if sat == 0 || sat <= touched_sat(&was, before) => Ok(()),
            _ => check_risk(books, is.total_sat(pays_too_little).saturating_add(outlay.sat()), 100),
        }
    };
    // Anybody can send an HTLC with the hash of a forward. The node cannot prevent that, but need not rely on it.
    let verdict = judge(next).or_else(|_| {
        let was = Forwards::of(books);
        next.ledger.mark_strays(&before.ledger, |hash| was.unpaid(hash, false)[0] > 0);
        judge(next)
    });
    // The HTLCs of an incomplete ledger are not new.
    if outlay.spent_msat > 0 || before.is_ledger_complete() { verdict } else { Ok(()) }
}

/// What a payment has lost. Call it before it uses up its order.
pub fn missing_msat(books: &dyn Books, paid: &Paid) -> u64 {
    let excused = [paid.charged_msat, noted_msat(books, &Purpose::payment(&paid.hash)), lapsed_msat(books, &paid.hash)];
    excused.into_iter().fold(paid.msat, u64::saturating_sub)
}

/// The sum over all channels if their funders lower the rates. No record has it, so this takes long.
pub(super) fn worst_sat(books: &dyn Books) -> u64 {
    Forwards::of(books).total_sat(may_pay_too_little)
}

/// What a new forward of `sat` adds to that. `sources` have HTLCs with its hash, and it may leave through any of `onward`.
pub(super) fn added_sat(books: &dyn Books, sat: u64, sources: &[&ChannelState], onward: &[&ChannelState]) -> u64 {
    let leaves_weakly = onward.iter().any(|of| is_unconfirmed(books, of) || may_pay_too_little(books, of));
    let weak = sources.iter().filter(|of| may_pay_too_little(books, of)).count() as u64 + u64::from(leaves_weakly);
    sat.saturating_mul(weak)
}

/// Notes the rate that a transaction needs now, as a watchtower has seen it. All signers read it from the guard.
pub fn note_market(books: &mut dyn Books, market: FeeRate) {
    let (known, until_ms) = (market_rate(), books.now_ms() + SILENCE_MS);
    if known.get(books) != Some(market) || known.until_ms(books) + SILENCE_MS / 6 <= until_ms {
        known.set(books, market, until_ms);
    }
}

fn market_rate() -> Note<FeeRate> {
    Note::at(Purpose::of(b"watched", b"market"))
}

fn market_sat_per_kw(books: &dyn Books) -> u64 {
    market_rate().get(books).map_or(0, FeeRate::to_sat_per_kwu)
}

/// The records, with one channel's next record in place of its present one.
struct Forwards<'a> {
    others: OtherChannels<'a>,
    next: &'a ChannelState,
    /// A replica can put one hash into thousands of channels, and each would sum up all.
    known: RefCell<BTreeMap<(Digest, bool), [u64; 2]>>,
}

impl<'a> Forwards<'a> {
    fn of(books: &'a dyn Books) -> Self {
        Self::with(books, &ANY, books.channel(&ANY))
    }

    fn with(books: &'a dyn Books, keys_id: &'a [u8; 32], next: &'a ChannelState) -> Self {
        Self { others: OtherChannels { books, keys_id }, next, known: RefCell::default() }
    }

    fn total_sat(&self, is_cheap: IsCheap) -> u64 {
        let OtherChannels { books, keys_id } = self.others;
        let others = books.busy_channels().into_iter().filter(|other| other != keys_id);
        let channels = others.map(|other| books.channel(&other)).chain([self.next]);
        channels.map(|of| self.undefended_sat(of, is_cheap)).fold(0, u64::saturating_add)
    }

    fn undefended_sat(&self, channel: &ChannelState, is_cheap: IsCheap) -> u64 {
        let (books, is_weak) = (self.others.books, OnceCell::new());
        // We can time an HTLC out only in a channel that is on the chain by then.
        let is_late = |htlc: &Listed| is_unconfirmed(books, channel) || channel.sightings.funded > Some(htlc.expiry);
        let of_part = |Part { hash, outgoing, incoming }| {
            let is_in_time = !outgoing.is_empty() && !outgoing.iter().any(is_late);
            let [all_sat, exposed_sat] = self.unpaid(&hash, is_in_time).map(|msat| msat.div_ceil(1000));
            let [out_sat, in_sat] = [outgoing, incoming].map(|htlcs| sum_sat(&htlcs).min(all_sat));
            match all_sat > 0 && *is_weak.get_or_init(|| is_cheap(books, channel)) {
                true => out_sat.saturating_add(in_sat),
                false => out_sat.min(exposed_sat),
            }
        };
        counted_parts(channel, self.others.height()).map(of_part).fold(0, u64::saturating_add)
    }

    /// The outgoing amount of a payment that neither an order nor the allowance has paid for, and the part of it that no
    /// watchtower could save.
    fn unpaid(&self, hash: &Digest, is_in_time: bool) -> [u64; 2] {
        *self.known.borrow_mut().entry((*hash, is_in_time)).or_insert_with(|| {
            let account = self.others.account(hash, &self.next.ledger);
            let unpaid_msat = |msat: u64| match msat.saturating_sub(account.charged_msat()) {
                0 => 0,
                msat => msat.saturating_sub(self.others.ordered_msat(hash)),
            };
            match unpaid_msat(account.offered_msat()) {
                msat if msat == 0 || !is_in_time => [msat; 2],
                msat => {
                    [msat, unpaid_msat(account.exposed_msat().saturating_sub(lapsed_msat(self.others.books, hash)))]
                }
            }
        })
    }
}

/// One block proves little: it may be forged, or replaced.
fn is_unconfirmed(books: &dyn Books, channel: &ChannelState) -> bool {
    match channel.sightings.funded {
        Some(height) => height + FUNDING_DEPTH > books.chain().height + 1,
        None => !channel.ledger.backed && channel.is_ledger_complete(),
    }
}

type IsCheap = fn(&dyn Books, &ChannelState) -> bool;

/// Whether [`pays_too_little`] can become true during a forward: the funder may lower the rate at any time.
fn may_pay_too_little(books: &dyn Books, channel: &ChannelState) -> bool {
    market_sat_per_kw(books) > 0 && !has_anchors(&parameters(channel))
}

/// Whether our commitment pays less than the market's rate, and has no anchor to add the rest.
fn pays_too_little(books: &dyn Books, channel: &ChannelState) -> bool {
    let (least, newest) = (market_sat_per_kw(books), channel.endorsements.last_key_value());
    newest.is_some_and(|(_, ours)| u64::from(ours.feerate_sat_per_kw) < least) && !has_anchors(&parameters(channel))
}

fn counted_parts(channel: &ChannelState, tip: u32) -> impl Iterator<Item = Part> {
    let is_recent = move |htlc: &Listed| {
        // The peer chooses the expiry of an incoming HTLC, and one that is too late covers nothing.
        htlc.expiry.saturating_add(COUNTED_BLOCKS) > tip && (htlc.outgoing || htlc.expiry <= tip + MOST_BLOCKS)
    };
    channel.ledger.parts().filter(move |part| part.outgoing.iter().chain(&part.incoming).any(is_recent))
}

fn sum_sat(htlcs: &[Listed]) -> u64 {
    htlcs.iter().map(|htlc| htlc.amount_msat.div_ceil(1000)).fold(0, u64::saturating_add)
}
