//! Without a bound, the daily allowance limits the forwards that no watchtower could defend: into a channel that is not on
//! the chain in time, or through one whose commitment pays too little and has no anchor.

use std::{
    cell::{OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet},
};

use bitcoin::FeeRate;

use crate::{
    Refusal, Rule,
    chain::{FUNDING_DEPTH, MOST_BLOCKS},
    channel::{ChannelState, Digest},
    ledger::{Listed, Part, cost::Payments},
    notes::Note,
    orders::Purpose,
    pass::Pass,
    purses::{self, Limit, Purse},
    spending::{
        Books,
        budget::{allowance_msat, noted_msat},
        forward::{OtherChannels, is_forward},
        lapsed::{COUNTED_BLOCKS, lapsed_msat},
        settle::{ANY, offered_msat},
    },
};

/// New forwards stop at this percentage of the allowance, so that their commitments still fit when they come.
const NEW_FORWARDS_PERCENT: u64 = 70;

/// A watchtower that has been silent for this long defends nothing.
const SILENCE_MS: u64 = 6 * 3600 * 1000;

/// Judges a channel's next record. `offered` are its new outgoing HTLCs. `paid` has the forwards that it changes, each with
/// what the allowance is about to pay for it.
pub(super) fn admit(
    books: &dyn Books,
    keys_id: &[u8; 32],
    next: &mut ChannelState,
    offered: &[Listed],
    paid: &BTreeMap<Digest, u64>,
) -> Result<(), Refusal> {
    let before = books.channel(keys_id);
    let mut covering: BTreeSet<_> = offered.iter().flat_map(|htlc| books.channels_with(&htlc.hash)).collect();
    covering.remove(keys_id);
    let paid_sat = paid.values().map(|msat| msat.div_ceil(1000)).fold(0, u64::saturating_add);
    let judge = |next: &ChannelState| {
        let (was, is) = (Forwards::of(books), Forwards { paid: paid.clone(), ..Forwards::with(books, keys_id, next) });
        let touched_sat = |forwards: &Forwards<'_>, changed: &ChannelState| {
            let channels = covering.iter().map(|other| books.channel(other)).chain([changed]);
            let weak = channels.filter(|of| is_unconfirmed(books, of) || pays_too_little(books, of));
            weak.map(|of| forwards.undefended_sat(of, pays_too_little)).fold(0, u64::saturating_add)
        };
        match touched_sat(&is, next) {
            sat if sat == 0 || sat <= touched_sat(&was, before) => Ok(()),
            _ => check_risk(books, is.total_sat(pays_too_little).saturating_add(paid_sat), 100),
        }
    };
    // Anybody can send an HTLC with the hash of a forward. The node cannot prevent that, but need not rely on it.
    judge(next).or_else(|_| {
        let was = Forwards::of(books);
        next.ledger.mark_strays(&before.ledger, |hash| was.unpaid(hash, false)[0] > 0);
        judge(next)
    })
}

/// Judges a new forward as if funders lowered their rates. `sources` have HTLCs with its hash, and it may leave through any
/// of `onward`.
pub(super) fn check_forward(
    books: &dyn Books,
    incoming: &Listed,
    sources: &[&ChannelState],
    onward: &[&ChannelState],
) -> Result<(), Refusal> {
    let leaves_weakly = onward.iter().any(|of| is_unconfirmed(books, of) || may_pay_too_little(books, of));
    let weak = sources.iter().filter(|of| may_pay_too_little(books, of)).count() as u64 + u64::from(leaves_weakly);
    if weak == 0 {
        return Ok(());
    }
    // Nobody knows through which channels the granted forwards will leave, so they count like this one.
    let forwards = purses::open_grants(books).filter(|(_, grant)| grant.purse() == Purse::Forwards);
    let undrawn = forwards.map(|(hash, grant)| grant.msat().saturating_sub(offered_msat(books, &hash)));
    let new_sat = undrawn.fold(incoming.amount_msat, u64::saturating_add).div_ceil(1000).saturating_mul(weak);
    check_risk(books, Forwards::of(books).total_sat(may_pay_too_little).saturating_add(new_sat), NEW_FORWARDS_PERCENT)
}

/// Checks that today's losses and this risk fit into a part of the allowance.
fn check_risk(books: &dyn Books, risk_sat: u64, percent: u64) -> Result<(), Refusal> {
    let today = purses::today(books);
    let lost_sat = today.spent_msat(Limit::Total).saturating_add(today.granted_msat(Limit::Allowance)).div_ceil(1000);
    let needed_sat = lost_sat.saturating_add(risk_sat).saturating_mul(100).div_ceil(percent);
    let msat = needed_sat.saturating_sub(allowance_msat(books) / 1000).saturating_mul(1000);
    if msat <= noted_msat(books, &Purpose::bound()) {
        return Ok(());
    }
    let why = format!(
        "the signers could not get {risk_sat}sat back alone, and {lost_sat}sat are spent today, for which the daily \
         allowance would have to be {needed_sat}sat"
    );
    Pass { purpose: Purpose::bound(), msat }.refuse(Rule::PaymentExpiry, why)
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
    /// See [`admit`].
    paid: BTreeMap<Digest, u64>,
    /// A replica can put one hash into thousands of channels, and each would sum up all.
    known: RefCell<BTreeMap<(Digest, bool), [u64; 2]>>,
}

impl<'a> Forwards<'a> {
    fn of(books: &'a dyn Books) -> Self {
        Self::with(books, &ANY, books.channel(&ANY))
    }

    fn with(books: &'a dyn Books, keys_id: &'a [u8; 32], next: &'a ChannelState) -> Self {
        Self { others: OtherChannels { books, keys_id }, next, paid: BTreeMap::new(), known: RefCell::default() }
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

    /// The outgoing amount of a forward that is not repaid, and the part of it that no
    /// watchtower could save.
    fn unpaid(&self, hash: &Digest, is_in_time: bool) -> [u64; 2] {
        *self.known.borrow_mut().entry((*hash, is_in_time)).or_insert_with(|| {
            let paid_msat = match self.paid.get(hash) {
                None if !is_forward(self.others.books, hash) => return [0; 2],
                paid_msat => self.others.repaid_msat(hash).saturating_add(*paid_msat.unwrap_or(&0)),
            };
            let account = self.others.account(hash, &self.next.ledger);
            let unpaid_msat = |msat: u64| msat.saturating_sub(paid_msat);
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
    market_sat_per_kw(books) > 0 && !channel.has_anchors()
}

/// Whether our commitment pays less than the market's rate, and has no anchor to add the rest.
fn pays_too_little(books: &dyn Books, channel: &ChannelState) -> bool {
    let (least, newest) = (market_sat_per_kw(books), channel.endorsements.last_key_value());
    newest.is_some_and(|(_, ours)| u64::from(ours.feerate_sat_per_kw) < least) && !channel.has_anchors()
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
