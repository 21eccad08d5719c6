//! What one channel can cost if the replica stops now, the peers do their worst, and the signers defend it alone.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    ops::{Add, Sub},
};

use holdfast_proto::{lightning::CommitmentFields, signer::v1};
use serde::{Deserialize, Serialize};

use super::{
    Bound,
    lapsed::lapsed_msat,
    ordered_msat,
    watch::{HTLC, HTLC_OUTPUT, PEERS_HTLCS, Watched},
};
use crate::rules::{
    chain::{FINAL, FUNDING_DEPTH, MOST_BLOCKS},
    channel::{ChannelState, Digest},
    ledger::{DUST_SAT, Listed, Part, cost::Payments},
    spending::{
        Books,
        external::is_cancelled,
        settle::{ANY, OtherChannels},
    },
};

/// For how long after its expiry an HTLC of a closed channel is part of that channel's risk.
pub(super) const COUNTED_BLOCKS: u32 = 2 * MOST_BLOCKS;

/// The bound's part of a channel's record. It stays empty, and is not stored, until a bound is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Risk {
    pub stake: Stake,
    /// Its funding is signed or confirmed. Anybody can begin to open a channel, and that must take nothing of the bound.
    pub(super) is_funded: bool,
    /// The least that a penalty brings after its fees, over all of the peer's commitments that we have signed.
    penalty_sat: Option<u64>,
    /// Of the peer's last two commitments.
    sat_per_kw: [u32; 2],
    /// The cost of its close. Once that is on the chain, it stays for the rest of the day `closed_on`.
    close_sat: u64,
    pub(super) closed_on: Option<u64>,
    /// The peer may offer so many HTLCs beyond [`PEERS_HTLCS`].
    #[serde(deserialize_with = "crate::rules::or_default", skip_serializing_if = "Option::is_none")]
    pub(super) more_htlcs: Option<u64>,
}

/// Amounts that add up over all channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stake {
    /// What can be lost even if the watchtower has all the coins that it needs.
    pub sat: u64,
    /// Those coins.
    pub reserve_sat: u64,
    /// What can be lost besides if it lacks them.
    pub forwarded_sat: u64,
}

impl Risk {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the reserve has a share for closing this channel.
    pub fn has_forwards(&self, bound: Option<Bound>) -> bool {
        self.stake.reserve_sat > bound.map_or(0, |bound| self.idle_reserve_sat(bound))
    }

    /// A channel without forwards whose peer may offer one more HTLC than usual.
    #[cfg(test)]
    pub fn with_a_further_slot(bound: Bound) -> Self {
        let risk = Self { more_htlcs: Some(1), close_sat: 1, ..Self::default() };
        Self { stake: Stake { reserve_sat: risk.idle_reserve_sat(bound), ..Stake::default() }, ..risk }
    }

    /// The reserve for those further HTLCs. It always counts, because the node does not say which channel a forward will take.
    fn idle_reserve_sat(&self, bound: Bound) -> u64 {
        let htlcs = self.more_htlcs.filter(|_| self.close_sat > 0 && self.closed_on.is_none());
        bound.reserve_sat(bound.fee_sat(HTLC_OUTPUT * htlcs.unwrap_or(0)), 0)
    }

    /// Notes a commitment that the peer can publish from now on, even after it has revoked it.
    pub fn sign(&mut self, bound: Bound, commitment: &CommitmentFields) {
        let htlcs = commitment.htlcs.iter().map(|htlc| htlc.amount_msat / 1000);
        let outputs = htlcs.chain([commitment.to_broadcaster_sat, commitment.to_countersignatory_sat]);
        let fee_sat = bound.fee_sat(HTLC) + DUST_SAT;
        let sat = outputs.map(|sat| sat.saturating_sub(fee_sat)).fold(0, u64::saturating_add);
        self.penalty_sat = Some(self.penalty_sat.map_or(sat, |least| least.min(sat)));
        self.sat_per_kw = [self.sat_per_kw[1], commitment.feerate_sat_per_kw];
    }
}

impl Stake {
    /// The peers choose which channels the reserve goes to first. So it defends all forwards or none.
    pub(super) fn at_risk_sat(self, books: &dyn Books) -> u64 {
        let is_short = self.reserve_sat > 0 && self.reserve_sat > Watched::of(books).reserve_sat;
        self.sat.saturating_add(if is_short { self.forwarded_sat } else { 0 })
    }

    fn join(self, other: Self, join: fn(u64, u64) -> u64) -> Self {
        Self {
            sat: join(self.sat, other.sat),
            reserve_sat: join(self.reserve_sat, other.reserve_sat),
            forwarded_sat: join(self.forwarded_sat, other.forwarded_sat),
        }
    }
}

impl Add for Stake {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.join(other, u64::saturating_add)
    }
}

impl Sub for Stake {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        // A sum that has saturated may be any amount higher.
        self.join(other, |sum, part| if sum == u64::MAX { sum } else { sum.saturating_sub(part) })
    }
}

/// The records, with one channel's next record in place of its present one.
pub(super) struct View<'a> {
    others: OtherChannels<'a>,
    next: &'a ChannelState,
    /// Results of [`Self::unpaid`]. A replica can put one hash into thousands of channels, and each would sum up all.
    known: RefCell<BTreeMap<(Digest, bool), [u64; 2]>>,
}

/// A channel's part in all payments.
#[derive(Default)]
struct InFlight {
    /// Outgoing HTLCs that rely on incoming ones, and the part of them that no watchtower could save.
    forwarded_sat: u64,
    undefended_sat: u64,
    /// Incoming HTLCs that outgoing ones rely on.
    cover_sat: u64,
    /// The HTLCs of both kinds that the watchtower may have to claim.
    claims: u64,
    /// The cost of claiming those, and the HTLCs of our own payments.
    claims_sat: u64,
}

impl<'a> View<'a> {
    pub(super) fn of(books: &'a dyn Books) -> Self {
        Self::with(books, &ANY, books.channel(&ANY))
    }

    pub(super) fn with(books: &'a dyn Books, keys_id: &'a [u8; 32], next: &'a ChannelState) -> Self {
        Self { others: OtherChannels { books, keys_id }, next, known: RefCell::default() }
    }

    pub(super) fn assess(&self, channel: &ChannelState) -> Risk {
        let books = self.others.books;
        let Some(bound) = books.bound() else {
            let is_weak = is_unconfirmed(books, channel) || pays_too_little(books, channel);
            let sat = if is_weak { self.undefended_sat(channel, pays_too_little) } else { 0 };
            return Risk { stake: Stake { sat, ..Stake::default() }, ..Risk::default() };
        };
        let (mut risk, today) = (channel.risk, books.today().day);
        let flight = self.in_flight(channel, bound.claim_sat());
        risk.is_funded |= channel.ledger.backed;
        let has_ended = channel.sightings.spent.is_some() || is_cancelled(channel);
        risk.closed_on = has_ended.then_some(risk.closed_on.unwrap_or(today));
        // A force-close counts for as long as it can bring in a payment, whose receipt needs that.
        let may_arrive = |htlc: &Listed| !htlc.outgoing && htlc.expiry.saturating_add(FINAL) >= books.chain().height;
        // Until the close is final, a reorganisation can replace it with a commitment that we have signed since.
        let is_shallow = channel.sightings.spent.is_some_and(|(height, _)| height + FINAL > books.chain().height + 1);
        let may_reopen = is_shallow && risk.close_sat > 0;
        if may_reopen
            || channel.sightings.on_chain.is_some() && channel.ledger.htlcs().any(|(htlc, _)| may_arrive(htlc))
        {
            risk.closed_on = risk.closed_on.map(|day| day.max(today));
        }
        let close_sat = || worst_close_sat(bound, channel, &flight);
        let has_settled_cover = || channel.ledger.claimed().any(|hash| self.forwarded_msat(&hash) > 0);
        let has_income = || channel.ledger.backed && channel.ledger.claimed().next().is_some();
        risk.close_sat = match risk.closed_on {
            None if risk.is_funded || flight.claims_sat > 0 || has_settled_cover() => close_sat(),
            None => 0,
            // An incoming HTLC can still become the cover of a forward.
            Some(day) if may_reopen || flight.cover_sat > 0 => {
                close_sat().max(if day < today { 0 } else { risk.close_sat })
            }
            Some(day) if day < today => 0,
            // It has closed before its funding was deep enough to count, and has brought in a payment all the same.
            Some(_) if risk.close_sat == 0 && (has_income() || has_settled_cover()) => close_sat(),
            Some(_) => risk.close_sat,
        };
        if flight.cover_sat > 0 {
            risk.closed_on = risk.closed_on.map(|day| day.max(today));
        }
        let (outgoing, incoming) = channel.ledger.most_pending();
        let more_htlcs = risk.more_htlcs.unwrap_or(0);
        let unpaid_sat = match risk.closed_on {
            None => bound.close_sat(outgoing, incoming.saturating_sub(more_htlcs), 0),
            // The watchtower may have to close it again, and the idle reserve no longer has the further HTLCs.
            Some(_) if is_shallow => bound.close_sat(outgoing, incoming.max(PEERS_HTLCS + more_htlcs), 0),
            Some(_) => 0,
        };
        risk.stake = Stake {
            sat: risk.close_sat.saturating_add(flight.undefended_sat),
            reserve_sat: risk.idle_reserve_sat(bound)
                + if flight.claims > 0 { bound.reserve_sat(unpaid_sat, flight.claims) } else { 0 },
            forwarded_sat: flight.forwarded_sat - flight.undefended_sat,
        };
        risk
    }

    /// Whether the next record is harder to defend in a way that no peer can force on an honest node.
    pub(super) fn is_weakened(&self, before: &ChannelState, next: &ChannelState) -> bool {
        let books = self.others.books;
        let Some(bound) = books.bound() else {
            // Only a rise is judged at all. The HTLCs of an incomplete ledger are not new.
            return before.is_ledger_complete();
        };
        let (parameters, Risk { close_sat: counted_sat, stake, .. }) = (parameters(next), self.assess(before));
        // The reserve includes all that a peer may do. If it lacks one satoshi, it may defend no forward.
        if has_anchors(&parameters) && self.assess(next).stake.reserve_sat > stake.reserve_sat {
            return true;
        }
        let cover_sat = self.in_flight(before, 0).cover_sat;
        let is_dearer = force_close_sat(bound, next, &parameters) > force_close_sat(bound, before, &parameters);
        let lacks_penalty = cover_sat > 0 && breach_sat(before, &next.risk, cover_sat) > counted_sat;
        let adds_cover =
            |hash: Digest| next.ledger.adds_uncounted_cover(&before.ledger, &hash) && self.forwarded_msat(&hash) > 0;
        // A cancelled channel has left the sum, but its funding can still confirm.
        let is_at_stake = counted_sat > 0 || before.risk.is_funded && before.sightings.spent.is_none();
        next.ledger.claimed().any(adds_cover) || is_at_stake && has_anchors(&parameters) && (is_dearer || lacks_penalty)
    }

    /// The stake of all channels of a node without a bound. No record has it, so this takes long.
    pub(super) fn total(&self, is_cheap: IsCheap) -> Stake {
        let OtherChannels { books, keys_id } = self.others;
        let others = books.busy_channels().into_iter().filter(|other| other != keys_id);
        let channels = others.map(|other| books.channel(&other)).chain([self.next]);
        Stake {
            sat: channels.map(|of| self.undefended_sat(of, is_cheap)).fold(0, u64::saturating_add),
            ..Stake::default()
        }
    }

    fn undefended_sat(&self, channel: &ChannelState, is_cheap: IsCheap) -> u64 {
        let flight = self.in_flight(channel, 0);
        match flight.claims > 0 && is_cheap(self.others.books, channel) {
            true => flight.forwarded_sat.saturating_add(flight.cover_sat),
            false => flight.undefended_sat,
        }
    }

    /// The outgoing amount of a payment that neither an order nor a reservation has paid for.
    pub(super) fn forwarded_msat(&self, hash: &Digest) -> u64 {
        self.unpaid(hash, false)[0]
    }

    /// That amount, and the part of it that no watchtower could save.
    fn unpaid(&self, hash: &Digest, is_in_time: bool) -> [u64; 2] {
        if let Some(known) = self.known.borrow().get(&(*hash, is_in_time)) {
            return *known;
        }
        let (books, account) = (self.others.books, self.others.account(hash, &self.next.ledger));
        let unordered_msat = |msat: u64| match msat {
            0 => 0,
            msat => msat.saturating_sub(ordered_msat(books, hash)),
        };
        let unpaid_msat = |msat: u64| unordered_msat(msat.saturating_sub(account.charged_msat()));
        let exposed_msat = || match account.exposed_msat() {
            0 => 0,
            msat => unpaid_msat(msat.saturating_sub(lapsed_msat(books, hash))),
        };
        // A charge goes at midnight, or with its channel's last HTLC. Nothing is judged then, so the bound counts the
        // defence of a charged payment from the start.
        let offered_msat = account.offered_msat();
        let all_msat = if books.bound().is_some() { unordered_msat(offered_msat) } else { unpaid_msat(offered_msat) };
        let unpaid = [all_msat, if is_in_time && all_msat > 0 { exposed_msat() } else { unpaid_msat(offered_msat) }];
        // An ordinary forward has its two channels and `next`.
        if account.ledgers.len() > 3 {
            self.known.borrow_mut().insert((*hash, is_in_time), unpaid);
        }
        unpaid
    }

    fn in_flight(&self, channel: &ChannelState, claim_sat: u64) -> InFlight {
        let mut flight = InFlight::default();
        let sum = |htlcs: &[Listed], most_sat: u64| {
            htlcs.iter().map(|htlc| htlc.amount_msat.div_ceil(1000).min(most_sat)).fold(0, u64::saturating_add)
        };
        // We can time an HTLC out only in a channel that is on the chain by then.
        let is_late =
            |htlc: &Listed| is_unconfirmed(self.others.books, channel) || channel.sightings.funded > Some(htlc.expiry);
        for part in counted_parts(channel, self.others.height()) {
            flight.claims_sat += sum(&part.outgoing, claim_sat);
            let is_in_time = !part.outgoing.is_empty() && !part.outgoing.iter().any(is_late);
            let [all_sat, exposed_sat] = self.unpaid(&part.hash, is_in_time).map(|msat| msat.div_ceil(1000));
            if all_sat == 0 {
                continue;
            }
            let sat = sum(&part.outgoing, u64::MAX).min(all_sat);
            let undefended_sat = sat.min(exposed_sat);
            flight.forwarded_sat = flight.forwarded_sat.saturating_add(sat);
            flight.undefended_sat = flight.undefended_sat.saturating_add(undefended_sat);
            flight.cover_sat += sum(&part.incoming, u64::MAX).min(all_sat);
            flight.claims += (part.outgoing.len() + part.incoming.len()) as u64;
            flight.claims_sat += sum(&part.incoming, claim_sat).min(all_sat);
        }
        flight
    }
}

/// The HTLCs that a channel's risk includes. After a close, outputs that were not worth a claim stay unspent for ever.
pub fn counted_parts(channel: &ChannelState, height: u32) -> impl Iterator<Item = Part> {
    let is_open = channel.sightings.spent.is_none();
    let is_recent = move |htlc: &Listed| is_open || htlc.expiry.saturating_add(COUNTED_BLOCKS) > height;
    channel.ledger.parts().filter(move |part| part.outgoing.iter().chain(&part.incoming).any(is_recent))
}

/// The cost of a close of an earlier day, which today's sum lacks. `None` for any other channel.
pub(super) fn earlier_close_sat(books: &dyn Books, channel: &ChannelState) -> Option<u64> {
    channel.risk.closed_on.filter(|day| *day < books.today().day)?;
    Some(books.bound().map_or(0, |bound| worst_close_sat(bound, channel, &InFlight::default())))
}

fn worst_close_sat(bound: Bound, channel: &ChannelState, flight: &InFlight) -> u64 {
    let parameters = parameters(channel);
    if !has_anchors(&parameters) {
        // Nobody can raise the fee of its commitment, so all of it can stay frozen.
        return parameters.channel_value_sat;
    }
    let sat = force_close_sat(bound, channel, &parameters) + flight.claims_sat;
    // The watchtower pays no more for a channel than it holds.
    sat.max(breach_sat(channel, &channel.risk, flight.cover_sat)).min(2 * parameters.channel_value_sat)
}

/// The cost of a close with an unrevoked commitment, without the claims of its HTLCs.
fn force_close_sat(bound: Bound, channel: &ChannelState, parameters: &v1::ChannelParameters) -> u64 {
    let rates = channel.endorsements.values().map(|ours| ours.feerate_sat_per_kw).chain(channel.risk.sat_per_kw);
    let (outgoing, incoming) = channel.ledger.most_pending();
    let own_sat_per_kw = rates.max().filter(|_| parameters.is_outbound_from_holder).unwrap_or(0);
    let full_sat = bound.close_sat(outgoing, PEERS_HTLCS + channel.risk.more_htlcs.unwrap_or(0), 0);
    bound.close_sat(outgoing, incoming, own_sat_per_kw).max(full_sat)
}

/// How much more we own than the least penalty brings.
pub(super) fn breach_sat(channel: &ChannelState, risk: &Risk, cover_sat: u64) -> u64 {
    let owned_sat = (channel.ledger.owned_msat() / 1000).saturating_add(cover_sat);
    let penalty_sat = risk.penalty_sat.unwrap_or(u64::MAX);
    match owned_sat.min(channel.ledger.joined_msat() / 1000).saturating_sub(penalty_sat) {
        0 => 0,
        sat => sat.min(parameters(channel).channel_value_sat.saturating_sub(penalty_sat)),
    }
}

/// The channels whose stake grows if we claim their incoming HTLCs, and by how many satoshi.
pub(super) fn unclaimed(books: &dyn Books) -> impl Iterator<Item = (&ChannelState, u64)> {
    let channels = books.busy_channels().into_iter().map(move |keys_id| books.channel(&keys_id));
    let more_sat = |of: &ChannelState| breach_sat(of, &of.risk, u64::MAX).saturating_sub(of.risk.close_sat);
    channels.filter(|of| of.risk.closed_on.is_none()).map(move |of| (of, more_sat(of))).filter(|(_, sat)| *sat > 0)
}

/// One block proves little: it may be forged, or replaced.
pub(super) fn is_unconfirmed(books: &dyn Books, channel: &ChannelState) -> bool {
    match channel.sightings.funded {
        Some(height) => height + FUNDING_DEPTH > books.chain().height + 1,
        None => !channel.ledger.backed && channel.is_ledger_complete(),
    }
}

type IsCheap = fn(&dyn Books, &ChannelState) -> bool;

/// Whether [`pays_too_little`] can become true during a forward: the funder may lower the rate at any time.
pub(super) fn may_pay_too_little(books: &dyn Books, channel: &ChannelState) -> bool {
    Watched::of(books).market.to_sat_per_kwu() > 0 && !has_anchors(&parameters(channel))
}

/// Whether our commitment pays less than the market's rate, and has no anchor to add the rest.
pub(super) fn pays_too_little(books: &dyn Books, channel: &ChannelState) -> bool {
    let least = Watched::of(books).market.to_sat_per_kwu();
    let newest = channel.endorsements.last_key_value();
    newest.is_some_and(|(_, ours)| u64::from(ours.feerate_sat_per_kw) < least) && !has_anchors(&parameters(channel))
}

fn parameters(channel: &ChannelState) -> v1::ChannelParameters {
    channel.fundings.first().map(|funding| funding.decoded()).unwrap_or_default()
}

fn has_anchors(parameters: &v1::ChannelParameters) -> bool {
    parameters.channel_type() == v1::ChannelType::AnchorsZeroFeeHtlc
}
