//! What the rules remember beside orders, each with the type of its value.
//!
//! A note is stored like an [`Order`], so that signers of all releases can share a guard. Only this file knows that.

#[cfg(test)]
mod tests;

use std::marker::PhantomData;

use bitcoin::{OutPoint, Script, Txid, consensus::serialize, hashes::Hash};

use crate::{
    bytes::Digest,
    orders::{Kind, Order, Orders, Purpose},
    spending::{Books, budget::valid_order},
};

/// The expiry of a note about the present, such as the time. It takes no part of the quota, and a loss of records sets it to
/// zero.
pub const CURRENT: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Note<T>(Purpose, PhantomData<T>);

/// A value that fits into a note.
pub trait Stored: Copy {
    const KIND: Kind = Kind::Ordered;
    fn encode(self) -> u64;
    fn decode(stored: u64) -> Self;
}

impl<T: Stored> Note<T> {
    pub(crate) fn at(key: Purpose) -> Self {
        Self(key, PhantomData)
    }

    /// Where it is stored.
    pub fn key(&self) -> Purpose {
        self.0
    }

    /// `None` if it has expired.
    pub fn get(&self, books: &dyn Books) -> Option<T> {
        valid_order(books, &self.0).map(|stored| T::decode(stored.left_msat))
    }

    /// Zero if there is no such note.
    pub fn until_ms(&self, books: &dyn Books) -> u64 {
        books.order(&self.0).map_or(0, |stored| stored.until_ms)
    }

    pub fn set(&self, books: &mut dyn Books, value: T, until_ms: u64) {
        books.set_order(self.0, Some(Self::stored(value, until_ms)));
    }

    /// Returns a record that has only this note, and that record's number, for the first commit of a guard.
    pub fn alone(&self, value: T, until_ms: u64) -> (u16, Orders) {
        (self.0.bucket(), Orders([(self.0, Self::stored(value, until_ms))].into()))
    }

    fn stored(value: T, until_ms: u64) -> Order {
        Order { left_msat: value.encode(), until_ms, kind: T::KIND }
    }

    /// Sets it for at least `for_ms`, and never shortens its life.
    pub fn keep(&self, books: &mut dyn Books, value: T, for_ms: u64) {
        let until_ms = self.until_ms(books).max(books.now_ms().saturating_add(for_ms));
        self.set(books, value, until_ms);
    }

    /// Writes nothing if there is none.
    pub fn remove(&self, books: &mut dyn Books) {
        if books.order(&self.0).is_some() {
            books.set_order(self.0, None);
        }
    }
}

/// An amount, which the functions of [`budget`](crate::spending::budget) can read and change.
pub trait Amount {
    fn key(&self) -> Purpose;
}

impl Amount for Purpose {
    fn key(&self) -> Purpose {
        *self
    }
}

/// An amount that permits nothing.
pub type Tally = Note<Msat>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Msat(pub u64);

impl Stored for Msat {
    fn encode(self) -> u64 {
        self.0
    }

    fn decode(stored: u64) -> Self {
        Self(stored)
    }
}

impl Amount for Tally {
    fn key(&self) -> Purpose {
        self.0
    }
}

impl Tally {
    /// The largest amount that an invoice with this hash asks for. It stays until that has arrived.
    pub fn unpaid(hash: &Digest) -> Self {
        Self::at(Purpose::income(hash).beside("unpaid"))
    }

    /// The amount that has arrived for a payment to us.
    pub fn received(hash: &Digest) -> Self {
        Self::at(Purpose::of(b"received", &hash.0))
    }

    /// The amount paid to a script by transactions that exclude this coin. Only one of them can confirm.
    pub fn paid(coin: &OutPoint, script: &Script) -> Self {
        Self::at(Purpose::of(
            b"paid",
            &[&coin.txid.to_byte_array()[..], &coin.vout.to_be_bytes(), script.as_bytes()].concat(),
        ))
    }

    /// A coin's value, according to the requests to sign one sweep or claim.
    pub fn swept(coin: &OutPoint, sweep: &Txid) -> Self {
        Self::at(Purpose::of(b"swept", &serialize(&(coin, sweep))))
    }

    /// A funding output that was counted.
    pub fn funded(output: &OutPoint) -> Self {
        Self::at(Purpose::of(b"funded", &serialize(output)))
    }

    /// The amount that a BOLT 12 invoice has drawn from the orders for its offer, until version 0.5.
    pub fn drawn(hash: &Digest) -> Self {
        Self::at(Purpose::of(b"drawn", &hash.0))
    }

    /// The cover of a forward that has gone with a closed channel. It permits no new HTLC.
    pub fn lapsed(hash: &Digest) -> Self {
        Self::at(Purpose::of(b"lapsed", &hash.0))
    }

    /// The ordered part of a payment in flight, as versions without purses have noted it.
    pub fn covered(hash: &Digest) -> Self {
        Self::at(Purpose::of(b"begun", &hash.0))
    }

    /// One day's losses, as versions without purses have noted them.
    pub fn lost(day: u64) -> Self {
        Self::at(Purpose::of(b"lost", &day.to_be_bytes()))
    }

    /// What was counted of the watchtower's fee for spending this output.
    pub(crate) fn extra_fee(output: &OutPoint) -> Self {
        Self::at(Purpose::of(b"outbid", &serialize(output)))
    }

    /// The sum of those.
    pub fn extra_fees() -> Self {
        Self::at(Purpose::of(b"extra-fees", &[]))
    }

    /// The sum of an operator's orders on one day, until version 0.5.
    pub fn ordered_by(name: &str, day: u64) -> Self {
        Self::at(Purpose::of(b"ordered-by", &[&day.to_be_bytes(), name.as_bytes()].concat()))
    }

    /// The sum of the orders that a tier of the policy has admitted on one day, until version 0.5.
    pub fn tier(index: u64, day: u64) -> Self {
        Self::at(Purpose::of(b"tier", &serialize(&(index, day))))
    }
}

/// Says that something has happened.
pub type Flag = Note<Raised>;

/// A loss of records lowers a flag, unless it is [lasting](crate::orders::LASTING_MS).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Raised(pub bool);

impl Stored for Raised {
    fn encode(self) -> u64 {
        self.0.into()
    }

    fn decode(stored: u64) -> Self {
        Self(stored > 0)
    }
}

impl Flag {
    pub fn is_raised(&self, books: &dyn Books) -> bool {
        self.get(books) == Some(Raised(true))
    }

    pub fn raise(&self, books: &mut dyn Books, for_ms: u64) {
        self.keep(books, Raised(true), for_ms);
    }
}

/// A note that says nothing but that it has not expired.
impl Stored for () {
    fn encode(self) -> u64 {
        0
    }

    fn decode(_: u64) -> Self {}
}
