//! Tells an honest node to stop before the bound would refuse a commitment, which LDK could not take back.
//! [`shares`] says where each kind of work stops.

use std::{cmp::Reverse, collections::BTreeMap};

use holdfast_proto::shares;

use super::{
    Bound, check_risk, limit_sat, lost_sat,
    payments::{is_probe, ordered_msat},
    quota, undefended, used_sat,
    watch::HTLC_OUTPUT,
};
use crate::{
    Refusal, Rule,
    channel::{ChannelState, Digest},
    ledger::Listed,
    receipts,
    spending::{Books, settle::ANY},
};

const EXPECTED_PARTS: u64 = 2;
/// How long a payment keeps its room. A leader that dies never reports its end.
const PAYMENT_MS: u64 = 300 * 1000;
const SWEEP_MS: u64 = 10 * 1000;

/// Room for HTLCs that this signer has agreed to, and that no commitment has yet, in satoshi. It permits nothing, so it is
/// not stored.
#[derive(Clone, Default)]
pub struct Expected {
    /// Until when, and how much.
    payments: BTreeMap<Digest, (u64, u64)>,
    /// The next peer can delay a forward for as long as its incoming HTLC lasts. Parts look alike, so the largest come
    /// first, and stay longest.
    forwards: BTreeMap<Digest, Vec<u64>>,
    /// The sum over both.
    sat: u64,
    /// The forwards that an earlier run or another signer may have agreed to. `None` until the records were searched.
    inherited: Option<BTreeMap<Digest, Vec<u64>>>,
    /// By channel: how high its incoming payments could raise its exposure when they last had room. The node may have claimed
    /// those.
    accepted_sat: BTreeMap<[u8; 32], u64>,
    swept_ms: u64,
}

impl Expected {
    /// An HTLC of this payment is in a commitment now, or never will be.
    pub fn remove(&mut self, hash: &Digest) {
        let payment_sat = self.payments.remove(hash).unwrap_or_default().1;
        let forward_sat = self.forwards.get_mut(hash).and_then(Vec::pop);
        if forward_sat.is_none() {
            self.inherited.as_mut().and_then(|all| all.get_mut(hash)?.pop());
        }
        self.sat = self.sat.saturating_sub(payment_sat).saturating_sub(forward_sat.unwrap_or(0));
    }

    /// Another signer has served the leader.
    pub fn overtaken(&mut self) {
        self.inherited = None;
    }

    /// Any incoming HTLC without an outgoing one may have been promised room.
    pub(super) fn inherited(&mut self, books: &dyn Books) -> &mut BTreeMap<Digest, Vec<u64>> {
        self.inherited.get_or_insert_with(|| {
            let Some(bound) = books.bound() else { return BTreeMap::new() };
            let mut found: BTreeMap<Digest, (Vec<u64>, usize)> = BTreeMap::new();
            for part in books.busy_channels().iter().flat_map(|keys_id| books.channel(keys_id).ledger.parts()) {
                let (incoming, outgoing) = found.entry(part.hash).or_default();
                let waiting = part.incoming.iter().filter(|htlc| htlc.may_be_forwarded(books.chain().height));
                incoming.extend(waiting.map(|htlc| forward_sat(bound, htlc)));
                *outgoing += part.outgoing.len();
            }
            let waiting = found.into_iter().filter_map(|(hash, (mut parts, outgoing))| {
                parts.sort_by_key(|sat| Reverse(*sat));
                parts.truncate(parts.len().saturating_sub(outgoing + self.forwards.get(&hash).map_or(0, Vec::len)));
                (!parts.is_empty() && !receipts::is_invoiced(books, &hash)).then_some((hash, parts))
            });
            waiting.collect()
        })
    }

    pub(super) fn sat(&self) -> u64 {
        self.sat
    }

    /// Adds `more_sat` to the sum if it fits.
    fn add(&mut self, books: &dyn Books, more_sat: u64, percent: u64) -> Result<(), Refusal> {
        self.check(books, more_sat, percent)?;
        self.sat = self.sat.saturating_add(more_sat);
        Ok(())
    }

    fn check(&mut self, books: &dyn Books, more_sat: u64, percent: u64) -> Result<(), Refusal> {
        let counted_sat = match books.bound() {
            None => undefended::worst_sat(books),
            // Declined HTLCs cost their peers nothing, and must not block our payments or other deposits.
            Some(_) if percent > shares::FORWARDS => books.stake().sat.saturating_add(self.still_accepted_sat(books)),
            Some(_) => books.stake().sat.saturating_add(books.stake().unclaimed_sat),
        };
        // No signer has promised more than this, so HTLCs that nobody has asked about cannot block our payments.
        let most_sat = shares::of(limit_sat(books), forwards_percent(books)).saturating_sub(lost_sat(books));
        let check = |expected: &mut Self| {
            let known_sat = counted_sat.saturating_add(expected.sat);
            let all_sat = expected.inherited(books).values().flatten().copied().fold(known_sat, u64::saturating_add);
            check_risk(books, known_sat.max(all_sat.min(most_sat)).saturating_add(more_sat), percent)
        };
        if self.swept_ms.abs_diff(books.clock_ms()) > SWEEP_MS || check(self).is_err() {
            self.sweep(books);
            check(self)?;
        }
        Ok(())
    }

    fn still_accepted_sat(&self, books: &dyn Books) -> u64 {
        self.accepted_sat.keys().map(|keys_id| self.accepted_in_sat(books, keys_id)).fold(0, u64::saturating_add)
    }

    fn accepted_in_sat(&self, books: &dyn Books, keys_id: &[u8; 32]) -> u64 {
        let (stake, accepted_sat) = (books.channel(keys_id).risk.stake, self.accepted_sat.get(keys_id));
        stake.unclaimed_sat.min(accepted_sat.unwrap_or(&0).saturating_sub(stake.exposed_sat()))
    }

    /// Gives room to the channels whose incoming payments would raise the stake, the smallest first. Returns the others.
    fn accept_deposits(&mut self, books: &dyn Books) -> Vec<[u8; 32]> {
        let stake = |keys_id: &[u8; 32]| books.channel(keys_id).risk.stake;
        self.accepted_sat.retain(|keys_id, _| stake(keys_id).unclaimed_sat > 0);
        if books.bound().is_none() || books.stake().unclaimed_sat == 0 {
            return vec![];
        }
        let needs = books
            .busy_channels()
            .into_iter()
            .map(|of| (stake(&of).unclaimed_sat - self.accepted_in_sat(books, &of), of));
        let mut waiting: Vec<_> = needs.filter(|(sat, _)| *sat > 0).collect();
        waiting.sort_unstable_by_key(|need| Reverse(*need));
        while let Some((_, of)) = waiting.pop_if(|(sat, _)| self.check(books, *sat, shares::EXPOSED).is_ok()) {
            self.accepted_sat.insert(of, stake(&of).exposed_sat().saturating_add(stake(&of).unclaimed_sat));
        }
        waiting.into_iter().map(|(_, keys_id)| keys_id).collect()
    }

    /// Frees the room of HTLCs that can no longer come.
    fn sweep(&mut self, books: &dyn Books) {
        self.swept_ms = books.clock_ms();
        self.payments.retain(|_, (until_ms, _)| *until_ms > books.clock_ms());
        let may_come = |hash: &Digest, parts: &mut Vec<u64>| {
            let ledgers = books.ledgers_with(hash, &ANY);
            parts.truncate(ledgers.iter().map(|ledger| ledger.forwardable(hash, books.chain().height)).sum());
            !parts.is_empty()
        };
        self.forwards.retain(may_come);
        self.inherited(books).retain(may_come);
        let all = self.payments.values().map(|(_, sat)| sat).chain(self.forwards.values().flatten());
        self.sat = all.copied().fold(0, u64::saturating_add);
    }
}

/// Without a bound, forwards have the daily allowance nearly to themselves.
fn forwards_percent(books: &dyn Books) -> u64 {
    books.bound().map_or(shares::UNORDERED, |_| shares::FORWARDS)
}

/// Judges a new channel of ours that has no anchors. It counts for as long as it is open, so a pass is no remedy.
pub(super) fn for_balance_without_anchors(books: &dyn Books, bound: Bound) -> Result<(), Refusal> {
    let needed_sat = used_sat(books).saturating_mul(100).div_ceil(shares::EXPOSED);
    match needed_sat <= bound.budgets().risk_sat {
        true => Ok(()),
        false => Rule::LossBound.refuse(format!(
            "the channel has no anchors, so your whole balance in it would count against the bound, and leave payments \
             too little room: choose a peer with anchors, or raise rules.max_daily_loss_sat to {}sat",
            bound.needed_for(needed_sat)
        )),
    }
}

/// The incoming payments that the node should fail: those whose money would raise the stake beyond its share, and all while
/// they could get no receipt.
pub fn declined_payments(books: &dyn Books) -> Vec<Digest> {
    let mut expected = books.expected();
    let declined = match super::check(books, 0) {
        Ok(()) => expected.accept_deposits(books),
        Err(_) => books.busy_channels().into_iter().collect(),
    };
    let incoming =
        |keys_id: &[u8; 32]| books.channel(keys_id).ledger.htlcs().map(|(htlc, _)| htlc).filter(|htlc| !htlc.outgoing);
    let busy = books.busy_channels();
    let without_note = receipts::without_room(books, busy.iter().flat_map(incoming));
    declined.iter().flat_map(incoming).chain(without_note).map(|htlc| htlc.hash).collect()
}

/// Makes room for the HTLCs of a payment of ours.
pub fn for_payment(books: &dyn Books, hash: &Digest, msat: u64) -> Result<(), Refusal> {
    let Some(bound) = books.bound() else { return Ok(()) };
    quota::check_payment(books)?;
    let fees_sat =
        msat.div_ceil(1000).min(EXPECTED_PARTS * bound.claim_sat()) + bound.fee_sat(HTLC_OUTPUT * EXPECTED_PARTS);
    let (sat, percent) = match ordered_msat(books, hash) {
        ordered_msat if is_probe(ordered_msat) => (fees_sat, shares::FORWARDS),
        ordered_msat if ordered_msat >= msat => (0, shares::ORDERED),
        ordered_msat => ((msat - ordered_msat).div_ceil(1000) + fees_sat, shares::UNORDERED),
    };
    let mut expected = books.expected();
    let (_, earlier_sat) = expected.payments.remove(hash).unwrap_or_default();
    expected.sat = expected.sat.saturating_sub(earlier_sat);
    expected.add(books, sat, percent).or_else(|full| {
        let lasting_sat = books.stake().sat.saturating_sub(in_flight_sat(books, bound));
        check_risk(books, lasting_sat.saturating_add(sat), percent).or(Err(full))?;
        Rule::NoRoom.refuse("HTLCs in flight take its room: try again when they end, or raise rules.max_daily_loss_sat")
    })?;
    if sat > 0 {
        expected.payments.insert(*hash, (books.clock_ms() + PAYMENT_MS, sat));
    }
    Ok(())
}

/// The part of the stake that goes when the HTLCs end.
fn in_flight_sat(books: &dyn Books, bound: Bound) -> u64 {
    let of_channel = |keys_id| {
        let is_ordered = |hash| Some(ordered_msat(books, hash)).is_some_and(|msat| msat > 0 && !is_probe(msat));
        let outgoing =
            books.channel(&keys_id).ledger.htlcs().filter(|(htlc, _)| htlc.outgoing && !is_ordered(&htlc.hash));
        let costs = outgoing.map(|(htlc, _)| htlc.amount_msat.div_ceil(1000).min(bound.claim_sat()));
        costs.map(|sat| sat + bound.fee_sat(HTLC_OUTPUT)).sum::<u64>()
    };
    // What a close has cut short counts until midnight, however its HTLCs end.
    let open = books.busy_channels().into_iter().filter(|keys_id| books.channel(keys_id).sightings.spent.is_none());
    open.map(of_channel).fold(books.stake().forwarded_sat, u64::saturating_add)
}

/// Makes room for a forward. `sources` have HTLCs with its hash, and it may leave through any of `onward`.
pub fn for_forward(
    books: &dyn Books,
    incoming: &Listed,
    sources: &[&ChannelState],
    onward: &[&ChannelState],
) -> Result<(), Refusal> {
    quota::check_payment(books)?;
    let sat = match books.bound() {
        Some(bound) => forward_sat(bound, incoming),
        None => undefended::added_sat(books, incoming.amount_msat.div_ceil(1000), sources, onward),
    };
    if sat > 0 {
        let mut expected = books.expected();
        // The node asks only about HTLCs that have no room yet.
        if let Some(parts) = expected.inherited(books).get_mut(&incoming.hash) {
            parts.iter().position(|part| *part == sat).map(|asked| parts.remove(asked));
        }
        expected.add(books, sat, forwards_percent(books))?;
        let parts = expected.forwards.entry(incoming.hash).or_default();
        parts.push(sat);
        parts.sort_by_key(|sat| Reverse(*sat));
    }
    Ok(())
}

fn forward_sat(bound: Bound, incoming: &Listed) -> u64 {
    let amount_sat = incoming.amount_msat.div_ceil(1000);
    amount_sat + amount_sat.min(bound.claim_sat()) + bound.fee_sat(HTLC_OUTPUT)
}
