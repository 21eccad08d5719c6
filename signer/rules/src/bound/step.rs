//! Puts all that one decision changes before the kernel: a channel's step, and the payments that end with it.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_signer_kernel::{Arrival, Change, Funding, Gap, Sat, sat, sat_up};

use super::{
    Bound, admit, gap, limit_sat, lose,
    payments::{is_probe, ordered_msat, overpaid},
    refuse,
    risk::{KeysId, View, funding, has_anchors, is_final, own_rate, parameters},
    unsigned,
};
use crate::{
    Refusal,
    channel::{ChannelState, Digest},
    ledger::{Listed, WEIGHT_OF_CLAIM, cost::Paid},
    spending::Books,
};

/// A decision that has changed nothing yet.
pub struct Step {
    bound: Bound,
    /// With a new count of the channels that it changes. What their records have may be from a signer with other rules.
    start: Gap,
    change: Change,
    /// The payments to us that may get a receipt, if it fits.
    receipts: Vec<Paid>,
}

impl Step {
    /// Puts their risks into the `changed` records, and adds those whose worth depends on them. They have forgotten the
    /// payments that have `ended`. Operators have let `granted_msat` leave other than through an HTLC.
    pub fn of(
        books: &dyn Books,
        bound: Bound,
        changed: &mut BTreeMap<KeysId, ChannelState>,
        ended: &[Paid],
        granted_msat: u64,
    ) -> Self {
        let before = View::of(books, bound);
        for keys_id in sharing_an_order(&before, &View::with(books, bound, changed, ended), changed) {
            changed.entry(keys_id).or_insert_with(|| books.channel(&keys_id).clone());
        }
        let after = View::with(books, bound, changed, ended);
        let (mut start, mut change, mut risks) = (gap(books), Change::credit(sat_up(granted_msat)), vec![]);
        for (keys_id, next) in &*changed {
            let (risk, value) = after.assess(keys_id);
            if let Some((was, is)) = before.before(keys_id, next).zip(value) {
                start.at_risk_sat += was.at_risk_sat() - Sat::from(books.channel(keys_id).risk.stake.sat);
                change = change + Change::of(was, is);
            }
            risks.push(risk);
        }
        changed.values_mut().zip(risks).for_each(|(next, risk)| next.risk = risk);
        let (mut open, mut closed) = (vec![], vec![]);
        for paid in ended {
            let parts = Parts::of(books, bound, paid);
            change = change + Change::credit(parts.credit_sat);
            if paid.received_msat > 0 && !parts.is_written_off {
                if parts.has_closed { &mut closed } else { &mut open }.push(*paid);
            }
        }
        // A payment that a close has cost a fee must not take the gain of one that came through an open channel.
        Self { bound, start, change, receipts: [open, closed].concat() }
    }

    /// Refuses the step if the risk budget has no room for it. `changed` and `ended` are those of [`Self::of`], and `new`
    /// are the outgoing HTLCs that the step adds.
    pub fn check(
        &self,
        books: &dyn Books,
        changed: &BTreeMap<KeysId, ChannelState>,
        ended: &[Paid],
        new: &[Listed],
    ) -> Result<(), Refusal> {
        let Err(gap) = self.start.fit(self.change, limit_sat(books).into()) else { return Ok(()) };
        let after = View::with(books, self.bound, changed, ended);
        let is_ordered = |htlc: &Listed| {
            let (ordered_msat, offered_msat) = after.totals_msat(&htlc.hash);
            htlc.amount_msat > 0 && !is_probe(ordered_msat) && (1..=u128::from(ordered_msat)).contains(&offered_msat)
        };
        match new.iter().all(is_ordered) {
            true => admit(books, self.start, self.change),
            false => refuse(books, gap, unsigned(gap.sat())),
        }
    }

    /// Call it once the records are stored. Counts what is missing, and returns the payments whose receipts the bound holds.
    /// Any other never gets one, because each new day would make room for more.
    pub fn finish(self, books: &mut dyn Books) -> Vec<Paid> {
        let Self { bound, start, mut change, mut receipts } = self;
        let mut limit_sat = None;
        receipts.retain(|paid| {
            let with_receipt = change + Change::debit(sat(paid.received_msat));
            let fits = |limit_sat| start.admit(with_receipt, limit_sat).is_ok();
            let is_held = fits(Sat::MIN) || fits(*limit_sat.get_or_insert_with(|| receipts_limit_sat(books, bound)));
            change = if is_held { with_receipt } else { change };
            is_held
        });
        lose(books, unsigned(start.after(change).lost_sat - start.lost_sat).saturating_mul(1000));
        receipts
    }
}

/// The channels that may get another share of an order, because the changed ones offer more than it covers, or did so.
fn sharing_an_order(before: &View<'_>, after: &View<'_>, changed: &BTreeMap<KeysId, ChannelState>) -> BTreeSet<KeysId> {
    let mut hashes = BTreeSet::new();
    for (keys_id, next) in changed {
        let known = &before.books.channel(keys_id).ledger;
        let all = known.htlcs().chain(next.ledger.htlcs()).filter(|(htlc, _)| htlc.outgoing).map(|(htlc, _)| htlc.hash);
        hashes.extend(all.filter(|hash| known.offered_msat(hash) != next.ledger.offered_msat(hash)));
    }
    let is_exceeded = |view: &View<'_>, hash: &Digest| {
        let (ordered_msat, offered_msat) = view.totals_msat(hash);
        offered_msat > ordered_msat.into()
    };
    hashes.retain(|hash| is_exceeded(before, hash) || is_exceeded(after, hash));
    hashes.iter().flat_map(|hash| before.books.channels_with(hash)).collect()
}

/// What a receipt may use. The node could not take back an HTLC whose room is gone. And peers choose on which day the
/// payments end that have settled already, so those must all fit at once.
fn receipts_limit_sat(books: &dyn Books, bound: Bound) -> Sat {
    let view = View::of(books, bound);
    let settled_sat: Sat = books.busy_channels().iter().map(|keys_id| view.unbooked_risk_sat(keys_id)).sum();
    Sat::from(limit_sat(books)) - Sat::from(books.expected().sat()) - settled_sat
}

/// What the end of a payment changes outside the open channels.
struct Parts {
    /// The order that they have carried out, and what closed channels have paid us.
    credit_sat: Sat,
    has_closed: bool,
    is_written_off: bool,
}

impl Parts {
    fn of(books: &dyn Books, bound: Bound, paid: &Paid) -> Self {
        let (hash, mut parts) = (&paid.hash, Self { credit_sat: 0, has_closed: false, is_written_off: false });
        // No more than the order loses now.
        let mut carried_msat = ordered_msat(books, hash).min(paid.offered_msat);
        for channel in books.channels_with(hash).iter().map(|keys_id| books.channel(keys_id)) {
            let has_closed = is_final(books, channel);
            if has_closed || funding(channel) == Funding::Promised {
                // The gap has nothing of this channel that the order would have to make up for.
                carried_msat = carried_msat.saturating_sub(channel.ledger.paid_msat(hash));
            }
            if has_closed && channel.ledger.claimed_msat(hash).next().is_some() {
                let kept_sat = kept_sat(books, channel, hash);
                // A peer chooses the day on which a payment ends. So what has gone must not fit in by the day.
                let is_new = !overpaid(hash).is_raised(books) && channel.risk.has_closed_on(books.today().day);
                let is_dear = !has_anchors(&parameters(channel)) && own_rate(channel).sat_per_kw > bound.sat_per_kw;
                parts.is_written_off |= (kept_sat.is_none() || is_dear) && !is_new;
                (parts.credit_sat, parts.has_closed) = (parts.credit_sat + kept_sat.unwrap_or(0), true);
            }
        }
        Self { credit_sat: parts.credit_sat + sat_up(carried_msat), ..parts }
    }
}

/// What a closed channel has paid us for a hash. `None` if nobody knows: after a breach, or an overpaid claim.
fn kept_sat(books: &dyn Books, channel: &ChannelState, hash: &Digest) -> Option<Sat> {
    if !channel.ledger.backed || channel.sightings.on_chain.is_none() || overpaid(hash).is_raised(books) {
        return None;
    }
    // Without anchors, the claim of an HTLC in our commitment pays a fee that was fixed with that commitment.
    let fixed_fees_sat = if has_anchors(&parameters(channel)) { 0 } else { own_rate(channel).fee_sat(WEIGHT_OF_CLAIM) };
    let arrival = |msat| Arrival { msat, fixed_fees_sat };
    Some(channel.ledger.claimed_msat(hash).map(|msat| arrival(msat).kept_sat()).sum())
}
