//! The invariant.

use core::{iter::Sum, ops::Add};

use crate::{Sat, Value};

/// How one decision changes the node's money. Add up all its parts before you judge it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Change {
    book_sat: Sat,
    worth_sat: Sat,
}

impl Change {
    /// A channel's step.
    pub fn of(before: Value, after: Value) -> Self {
        Self { book_sat: after.book_sat - before.book_sat, worth_sat: after.worth_sat - before.worth_sat }
    }

    /// Money that is accounted for outside the open channels: an order was carried out, or a closed channel has paid us.
    pub fn credit(sat: Sat) -> Self {
        Self { book_sat: sat, worth_sat: sat }
    }

    /// Money that the wallet spends without an order, or that a receipt promises to a customer.
    pub fn debit(sat: Sat) -> Self {
        Self::credit(-sat)
    }
}

impl Add for Change {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { book_sat: self.book_sat + other.book_sat, worth_sat: self.worth_sat + other.worth_sat }
    }
}

impl Sum for Change {
    fn sum<I: Iterator<Item = Self>>(changes: I) -> Self {
        changes.fold(Self::default(), Self::add)
    }
}

/// How much of the bound is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gap {
    /// Today. It begins each day at zero.
    pub lost_sat: Sat,
    /// The sum over all channels.
    pub at_risk_sat: Sat,
}

impl Gap {
    pub fn sat(self) -> Sat {
        self.lost_sat + self.at_risk_sat
    }

    /// A gain makes up for the losses of its own decision only. So no deposit gives a thief more room.
    pub fn after(self, change: Change) -> Self {
        Self {
            lost_sat: self.lost_sat + (-change.book_sat).max(0),
            at_risk_sat: self.at_risk_sat + change.book_sat - change.worth_sat,
        }
    }

    /// Returns the gap after a change, as an error if the change must be refused. One that lowers no worth always passes, so
    /// a full bound holds up no step of a peer.
    pub fn admit(self, change: Change, limit_sat: Sat) -> Result<Self, Self> {
        if change.worth_sat >= 0 { Ok(self.after(change)) } else { self.fit(change, limit_sat) }
    }

    /// Like [`Self::admit`], for a change that must fit whatever it does to the worth.
    pub fn fit(self, change: Change, limit_sat: Sat) -> Result<Self, Self> {
        let next = self.after(change);
        if next.sat() <= limit_sat { Ok(next) } else { Err(next) }
    }
}
