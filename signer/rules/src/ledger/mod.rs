//! Tracks a channel's value to us, and the payments that may still change it.
//!
//! Either side can broadcast its last two commitments, and the peer may choose among them. So the ledger has all four, and
//! keeps each settled HTLC until the kernel has booked it.
//!
//! - [`Money`]: the amounts of one commitment; [`Fees`]: what it pays to miners;
//! - [`commitments`]: how payments end from one commitment to the next; [`booking`]: what the kernel reads and changes.
//!
//! The rest are the *cover rules*, which tell whether an incoming HTLC will repay a forward. A bound does not rely on them.
//!
//! - [`Account`]: what one forward can cost, over all channels: `payment-covered`, `payment-expiry`;
//! - [`cost`]: how a step changes that; [`cover`]: whether a new forward would be free.

mod account;
mod booking;
mod commitments;
pub(crate) mod cost;
mod cover;
mod fees;
mod money;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use holdfast_signer_kernel::Book;
use serde::{Deserialize, Serialize};

pub use self::{
    account::Account,
    fees::{Fees, WEIGHT_OF_CLAIM},
    money::{DUST_SAT, Money, Side},
};
use super::bytes::Digest;

/// The guard's record of a channel's money. The default is that of an unknown channel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    book: Book,
    /// The funding output is on the chain, so the peer's payments in this channel are real.
    pub backed: bool,
    /// Our balance in each transaction that can still be broadcast, by [`FundingSpend`].
    balances: [Option<u64>; PLACES],
    /// Sorted, so that the HTLCs of a payment are neighbours.
    htlcs: Vec<Htlc>,
    /// This field only keeps the records of earlier versions readable.
    former_charges: BTreeMap<Option<Digest>, u64>,
    /// The day of the channel's last commitment or revocation.
    pub changed_on: u64,
    /// The funding output was spent, so no other transaction can be broadcast any more.
    ended: bool,
}

/// An HTLC, and its state in each commitment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Htlc {
    listed: Listed,
    preimage: Option<Digest>,
    /// The state in each place, two bits each, [`UNTIMELY`], [`STRAY`] and [`FORFEITED`].
    states: u16,
}

/// An HTLC as a commitment lists it. Those that are too small for an output count too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Listed {
    pub hash: Digest,
    pub outgoing: bool,
    pub expiry: u32,
    pub amount_msat: u64,
}

/// One channel's part in a payment.
pub struct Part {
    pub hash: Digest,
    /// Pending or settled.
    pub outgoing: Vec<Listed>,
    /// Pending, and able to cover outgoing ones.
    pub incoming: Vec<Listed>,
}

/// A transaction that spends the funding output. Only two consecutive commitments of each side can be broadcast, so the last
/// bit of the number tells them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FundingSpend {
    Commitment(Side, u64),
    Close,
}

const PLACES: usize = 5;
/// Marks an incoming HTLC that covers nothing, because it arrived too close to its expiry, or too far from it.
const UNTIMELY: u16 = 1 << (2 * PLACES);
/// Marks an incoming HTLC that arrived when its payment was uncovered already. It covers nothing, and we need not claim it.
const STRAY: u16 = UNTIMELY << 1;
/// Marks an outgoing HTLC of a closed channel that draws nothing more: the peer has lost it by a breach, or it was abandoned
/// and counts as spent. It stays pending, because a claim may need its script.
const FORFEITED: u16 = STRAY << 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Absent = 0,
    Pending = 1,
    /// The recipient owns the amount.
    Settled = 2,
}

impl FundingSpend {
    /// Whether one of the two transactions replaces the other in the ledger.
    pub(crate) fn is_shared_with(self, other: Self) -> bool {
        self.index() == other.index()
    }

    fn index(self) -> usize {
        match self {
            Self::Commitment(Side::Holder, number) => (number & 1) as usize,
            Self::Commitment(Side::Counterparty, number) => 2 + (number & 1) as usize,
            Self::Close => 4,
        }
    }
}

impl Htlc {
    fn state(&self, place: usize) -> State {
        match self.states >> (2 * place) & 3 {
            0 => State::Absent,
            1 => State::Pending,
            _ => State::Settled,
        }
    }

    /// Whether any transaction that can be broadcast has it.
    fn is_pending(&self) -> bool {
        (0..PLACES).any(|place| self.state(place) == State::Pending)
    }

    /// Whether any transaction that can be broadcast gives it to its recipient.
    fn is_settled(&self) -> bool {
        const SETTLED_ANYWHERE: u16 = 0b10_1010_1010;
        self.states & SETTLED_ANYWHERE != 0
    }

    fn is_timely(&self) -> bool {
        self.states & UNTIMELY == 0
    }

    fn set(&mut self, place: usize, state: State) {
        self.states = self.states & !(3 << (2 * place)) | (state as u16) << (2 * place);
    }
}

/// Updates.
impl Ledger {
    /// The commitment can no longer be broadcast.
    pub fn revoke(&mut self, side: Side, number: u64) {
        if !self.ended {
            self.remove(FundingSpend::Commitment(side, number).index());
        }
    }

    /// Only this transaction is left, because it is on the chain.
    pub(crate) fn keep_only(&mut self, place: FundingSpend) {
        (0..PLACES).filter(|other| *other != place.index()).for_each(|other| self.remove(other));
        self.ended = true;
    }

    /// Resolves an HTLC of a confirmed transaction: its recipient has `claimed` it, or nobody can any more.
    pub(crate) fn resolve_on_chain(&mut self, place: FundingSpend, over: &Listed, claimed: bool) {
        let place = place.index();
        let is_it = |htlc: &&mut Htlc| htlc.listed == *over && htlc.state(place) == State::Pending;
        // Strays come last. Fees may have taken them, so even a claim does not make them cover.
        let mut equal = self.htlcs.iter_mut().filter(is_it);
        let Some(htlc) = (if claimed { equal.next() } else { equal.next_back() }) else { return };
        let claimed = claimed && htlc.states & STRAY == 0;
        htlc.set(place, if claimed { State::Settled } else { State::Absent });
        // The transaction's worth must stay the same.
        if let (true, Some(balance)) = (over.outgoing != claimed, &mut self.balances[place]) {
            *balance += over.amount_msat;
        }
        self.forget_failed();
    }

    /// A breach is final, so the unsettled outgoing HTLCs need no cover any more, and LDK fails them back.
    ///
    /// That gives a thief nothing: the peer could have failed them just before the breach.
    pub(crate) fn forfeit_outgoing(&mut self) {
        let unsettled = self.htlcs.iter_mut().filter(|htlc| htlc.listed.outgoing && !htlc.is_settled());
        unsettled.for_each(|htlc| htlc.states |= FORFEITED);
    }

    /// Nothing in this channel can be claimed any more. Settled HTLCs stay until they are booked.
    ///
    /// For an outgoing one, one side's settlement is enough: the peer may have spent the money, and a penalty then lacks it.
    pub fn clear(&mut self) {
        let places: Vec<usize> = self.places().collect();
        self.htlcs.retain(|htlc| match htlc.listed.outgoing {
            true => htlc.is_settled(),
            false => places.iter().all(|place| htlc.state(*place) == State::Settled),
        });
        (self.balances, self.ended) = (Default::default(), true);
        self.balances[0] = Some(0);
        for htlc in &mut self.htlcs {
            htlc.states = 0;
            htlc.set(0, State::Settled);
        }
    }

    /// Notes the preimage for a payment's incoming HTLCs.
    pub fn learn(&mut self, hash: &Digest, preimage: &Digest) {
        let payment = self.range(hash);
        let incoming = self.htlcs[payment].iter_mut().filter(|htlc| !htlc.listed.outgoing);
        incoming.for_each(|htlc| htlc.preimage = Some(*preimage));
    }

    fn remove(&mut self, place: usize) {
        self.balances[place] = None;
        self.htlcs.iter_mut().for_each(|htlc| htlc.set(place, State::Absent));
        self.forget_failed();
    }

    fn forget_failed(&mut self) {
        self.htlcs.retain(|htlc| htlc.states & !(UNTIMELY | STRAY | FORFEITED) != 0);
    }
}

/// Queries.
impl Ledger {
    /// Whether this commitment's amounts are known. They are unknown if an earlier version signed it.
    pub fn has(&self, side: Side, number: u64) -> bool {
        self.has_place(FundingSpend::Commitment(side, number))
    }

    pub(crate) fn has_place(&self, place: FundingSpend) -> bool {
        self.balances[place.index()].is_some()
    }

    /// Whether the funding output was spent.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// The most that can become ours: our balance, and all pending HTLCs.
    pub fn most_msat(&self) -> u64 {
        self.most_with(|state, _| state == State::Pending)
    }

    /// The same without the incoming HTLCs.
    pub fn owned_msat(&self) -> u64 {
        self.most_with(|state, htlc| state == State::Pending && htlc.listed.outgoing)
    }

    fn most_with(&self, counts: fn(State, &Htlc) -> bool) -> u64 {
        let with_pending = |place: usize| {
            let pending = self.htlcs.iter().filter(|htlc| counts(htlc.state(place), htlc));
            Some(pending.map(|htlc| htlc.listed.amount_msat).fold(self.balances[place]?, u64::saturating_add))
        };
        (0..PLACES).filter_map(with_pending).max().unwrap_or(0)
    }

    /// The least that stays ours, if we lose all pending HTLCs and forward all that came in. `None` without a
    /// transaction.
    pub fn least_msat(&self) -> Option<u64> {
        let without_incoming = |place: usize| {
            let came_in = self.htlcs.iter().filter(|htlc| !htlc.listed.outgoing && htlc.state(place) == State::Settled);
            Some(came_in.map(|htlc| htlc.listed.amount_msat).fold(self.balances[place]?, u64::saturating_sub))
        };
        (0..PLACES).filter_map(without_incoming).min()
    }

    /// Whether we can get our money without the peer: the channel exists, and we hold a commitment or it has closed.
    pub(crate) fn is_enforceable(&self) -> bool {
        self.backed && (self.ended || self.has(Side::Holder, 0) || self.has(Side::Holder, 1))
    }

    /// All HTLCs that may still matter, and their preimages if they are known.
    pub fn htlcs(&self) -> impl Iterator<Item = (&Listed, Option<&Digest>)> {
        self.htlcs.iter().map(|htlc| (&htlc.listed, htlc.preimage.as_ref()))
    }

    /// The outgoing HTLCs that `before` does not have. Equal ones count one by one, and so does one that had ended.
    ///
    /// A payment can also grow by joining HTLCs of different commitments, which BOLT 2 rules out. Then all of them are new.
    pub(crate) fn new_outgoing(&self, before: &Self) -> impl Iterator<Item = Listed> {
        self.htlcs.chunk_by(|one, other| one.listed.hash == other.listed.hash).flat_map(move |payment| {
            let (hash, mut new) = (payment[0].listed.hash, Vec::new());
            for equal in
                payment.chunk_by(|one, other| one.listed == other.listed).filter(|equal| equal[0].listed.outgoing)
            {
                let known = &before.htlcs[before.equal_to(&equal[0].listed)];
                let added = |counts: fn(State) -> bool| most(equal, counts).saturating_sub(most(known, counts));
                let count = added(|state| state == State::Pending).max(added(|state| state != State::Absent));
                new.extend(std::iter::repeat_n(equal[0].listed, count));
            }
            let offered = |of: &Self| of.sums(&hash, true, |state, _| state != State::Absent).max().unwrap_or(0);
            let explained_msat = || new.iter().map(|htlc| htlc.amount_msat).fold(offered(before), u64::saturating_add);
            if payment.len() > 1 && offered(self) > explained_msat() {
                new = payment
                    .iter()
                    .filter(|htlc| htlc.listed.outgoing && htlc.is_pending())
                    .map(|htlc| htlc.listed)
                    .collect();
            }
            new
        })
    }

    pub fn parts(&self) -> impl Iterator<Item = Part> {
        self.htlcs.chunk_by(|one, other| one.listed.hash == other.listed.hash).map(|htlcs| {
            let counts =
                |htlc: &&Htlc| (htlc.listed.outgoing || htlc.is_pending()) && htlc.states & (STRAY | FORFEITED) == 0;
            let (outgoing, incoming) =
                htlcs.iter().filter(counts).map(|htlc| htlc.listed).partition(|htlc| htlc.outgoing);
            Part { hash: htlcs[0].listed.hash, outgoing, incoming }
        })
    }

    pub fn hashes(&self) -> BTreeSet<Digest> {
        self.htlcs.iter().map(|htlc| htlc.listed.hash).collect()
    }

    /// Whether there are HTLCs of this hash.
    pub fn has_payment(&self, hash: &Digest) -> bool {
        !self.range(hash).is_empty()
    }

    /// Whether an incoming HTLC of this hash has no preimage yet.
    pub(crate) fn lacks_preimage(&self, hash: &Digest) -> bool {
        self.of(hash).iter().any(|htlc| !htlc.listed.outgoing && htlc.preimage.is_none())
    }

    pub fn preimage(&self, hash: &Digest) -> Option<Digest> {
        self.of(hash).iter().find_map(|htlc| htlc.preimage)
    }

    /// Whether no HTLC is pending.
    pub fn is_settled(&self) -> bool {
        !self.htlcs.iter().any(Htlc::is_pending)
    }

    /// Whether an incoming HTLC of this hash is settled in some transactions, and still pending in others.
    pub(crate) fn is_settling(&self, hash: &Digest) -> bool {
        self.of(hash).iter().any(|htlc| !htlc.listed.outgoing && htlc.is_pending() && htlc.is_settled())
    }

    /// Whether the peer can still claim an outgoing HTLC of this hash, even one that the kernel has booked as spent.
    pub(crate) fn is_offering(&self, hash: &Digest) -> bool {
        self.of(hash).iter().any(|htlc| htlc.listed.outgoing && htlc.is_pending())
    }

    /// Whether the node may have claimed an HTLC of this hash that is still pending. It claims none that is only half added.
    pub(crate) fn may_be_claiming(&self, hash: &Digest, tip: u32) -> bool {
        let is_claimable = |htlc: &Htlc| self.places().all(|place| htlc.state(place) != State::Absent);
        let mut pending = self.of(hash).iter().filter(|htlc| !htlc.listed.outgoing && htlc.is_pending());
        !self.ended && pending.any(|htlc| is_claimable(htlc) && (htlc.is_settled() || htlc.listed.expiry > tip))
    }

    /// The sum of a payment's incoming HTLCs that every transaction has settled.
    pub fn settled_msat(&self, hash: &Digest) -> u64 {
        self.sums(hash, false, |state, _| state == State::Settled).min().unwrap_or(0)
    }

    pub(crate) fn pending_incoming(&self) -> impl Iterator<Item = &Listed> {
        self.htlcs.iter().filter(|htlc| !htlc.listed.outgoing && htlc.is_pending()).map(|htlc| &htlc.listed)
    }

    /// The HTLCs that are pending in a transaction.
    pub fn pending(&self, place: FundingSpend) -> Vec<Listed> {
        let pending = self.htlcs.iter().filter(|htlc| htlc.state(place.index()) == State::Pending);
        pending.map(|htlc| htlc.listed).collect()
    }

    /// Payments whose outgoing HTLC expired before `height` and is still pending, or was claimed on the chain.
    pub fn overdue(&self, height: u32) -> impl Iterator<Item = Digest> {
        let overdue = move |htlc: &&Htlc| {
            let is_claimed_on_chain = htlc.is_settled() && htlc.preimage.is_none();
            htlc.listed.outgoing && (htlc.listed.expiry < height && htlc.is_pending() || is_claimed_on_chain)
        };
        self.htlcs.iter().filter(overdue).map(|htlc| htlc.listed.hash)
    }

    /// The earliest expiry among a payment's pending incoming HTLCs.
    pub fn claimable_until(&self, hash: &Digest) -> Option<u32> {
        let claimable = |htlc: &&Htlc| !htlc.listed.outgoing && htlc.is_pending();
        self.of(hash).iter().filter(claimable).map(|htlc| htlc.listed.expiry).min()
    }

    fn places(&self) -> impl Iterator<Item = usize> {
        (0..PLACES).filter(|place| self.balances[*place].is_some())
    }

    /// The HTLCs of a payment.
    fn of(&self, hash: &Digest) -> &[Htlc] {
        &self.htlcs[self.range(hash)]
    }

    fn range(&self, hash: &Digest) -> Range<usize> {
        let start = self.htlcs.partition_point(|htlc| htlc.listed.hash < *hash);
        start..start + self.htlcs[start..].partition_point(|htlc| htlc.listed.hash == *hash)
    }

    fn equal_to(&self, listed: &Listed) -> Range<usize> {
        let start = self.htlcs.partition_point(|htlc| htlc.listed < *listed);
        start..start + self.htlcs[start..].partition_point(|htlc| htlc.listed == *listed)
    }

    /// The sum of some HTLCs of a payment in each transaction.
    fn sums(&self, hash: &Digest, outgoing: bool, counts: impl Fn(State, &Htlc) -> bool) -> impl Iterator<Item = u64> {
        let htlcs = self.of(hash);
        self.places().map(move |place| {
            let counted = |htlc: &&Htlc| htlc.listed.outgoing == outgoing && counts(htlc.state(place), htlc);
            htlcs.iter().filter(counted).fold(0, |sum: u64, htlc| sum.saturating_add(htlc.listed.amount_msat))
        })
    }

    /// Our balance in a transaction if every unresolved payment fails.
    fn worth_at(&self, place: usize) -> Option<i64> {
        let balance = 0i64.saturating_add_unsigned(self.balances[place]?);
        Some(self.htlcs.iter().fold(balance, |worth, htlc| match (htlc.listed.outgoing, htlc.state(place)) {
            (true, State::Pending | State::Settled) => worth.saturating_add_unsigned(htlc.listed.amount_msat),
            (false, State::Settled) => worth.saturating_sub_unsigned(htlc.listed.amount_msat),
            _ => worth,
        }))
    }
}

/// The most of these HTLCs that any one transaction has in a state that `counts`.
fn most(htlcs: &[Htlc], counts: fn(State) -> bool) -> usize {
    (0..PLACES).map(|place| htlcs.iter().filter(|htlc| counts(htlc.state(place))).count()).max().unwrap_or(0)
}
