//! The daily totals that orders count against: an operator's `daily_orders_sat`, and a tier of the policy.
//!
//! An order counts for as long as a replica could use it. Otherwise, anybody who can make a withdrawal fail could use up
//! the day. So a note beside each order has what it has added to today's totals:
//!
//! 1. What is taken out of an order for good is [refunded](refund).
//! 2. The order of a failed payment is [suspended](suspend), because a retry needs no new votes. It counts no more, and
//!    [`resume`] comes before any use of it: the order then counts again, or is void.
//! 3. The order of a refused withdrawal is [undone](undo), and counts anew if a replica shows it again.

use super::{
    approval::DAY_MS,
    books::Books,
    budget::{draw, note, noted_msat, remove, valid_order},
    forward::check_own_payment,
    settle::offered_msat,
};
use crate::{
    allowance::day,
    channel::Digest,
    notes::{Flag, Tally},
    orders::{Kind, Order, Purpose},
    quorum::policy::MOST_TIERS,
};

#[derive(Clone, Debug)]
pub enum Total {
    Operator(String),
    Tier(usize),
}

impl Total {
    /// Also the tiers that a policy has had earlier: an order that one of them has admitted may still be suspended.
    pub fn all(books: &dyn Books) -> Vec<Self> {
        let operators = books.daily_orders_sat().keys().cloned().map(Self::Operator);
        operators.chain((0..MOST_TIERS).map(Self::Tier)).collect()
    }

    pub fn limit_sat(&self, books: &dyn Books) -> Option<u64> {
        match self {
            Self::Operator(name) => books.daily_orders_sat().get(name).copied(),
            Self::Tier(index) => books.node().policy.as_ref().and_then(|policy| policy.daily_sat(*index)),
        }
    }

    pub fn left_msat(&self, books: &dyn Books) -> u64 {
        self.limit_sat(books).unwrap_or(0).saturating_mul(1000).saturating_sub(noted_msat(books, &self.today(books)))
    }

    pub fn add(&self, books: &mut dyn Books, msat: u64) {
        let today = self.today(books);
        increase(books, today, msat, 2 * DAY_MS);
    }

    /// Notes that so much of today's total is for this order.
    pub fn assign(&self, books: &mut dyn Books, order: &Purpose, msat: u64) {
        let part = self.part(books, order);
        increase(books, part, msat, DAY_MS);
    }

    pub fn assigned_msat(&self, books: &dyn Books, order: &Purpose) -> u64 {
        noted_msat(books, &self.part(books, order))
    }

    pub fn today(&self, books: &dyn Books) -> Tally {
        match self {
            Self::Operator(name) => Tally::ordered_by(name, day(books.now_ms())),
            Self::Tier(index) => Tally::tier(*index as u64, books.today().day),
        }
    }

    fn part(&self, books: &dyn Books, order: &Purpose) -> Tally {
        Tally::at(order.beside(&format!("part of {}", self.today(books).key())))
    }

    /// What a suspended order has to add to this total again, on whichever day.
    fn owed(&self, order: &Purpose) -> Tally {
        Tally::at(order.beside(&match self {
            Self::Operator(name) => format!("owed to operator {name}"),
            Self::Tier(index) => format!("owed to tier {index}"),
        }))
    }
}

/// Call it after `msat` were taken out of an order for good.
pub fn refund(books: &mut dyn Books, order: &Purpose, msat: u64) {
    for (total, msat) in unassign(books, order, msat) {
        let today = total.today(books);
        draw(books, today, msat);
    }
}

/// Frees all that one admission has counted. `msat` of that were also assigned to `shared`, which other orders can join.
pub fn undo(books: &mut dyn Books, admission: &Purpose, shared: &Purpose, msat: u64) {
    for (total, counted_msat) in unassign(books, admission, u64::MAX) {
        let today = total.today(books);
        draw(books, today, counted_msat);
        let part = total.part(books, shared);
        draw(books, part, msat);
    }
}

/// Call it after `msat` have moved from one order to another.
pub fn transfer(books: &mut dyn Books, from: &Purpose, to: &Purpose, msat: u64) {
    for (total, msat) in unassign(books, from, msat) {
        total.assign(books, to, msat);
    }
}

/// Takes the order of a payment out of today's totals, unless anything of it has left or can still leave.
pub fn suspend(books: &mut dyn Books, hash: &Digest) {
    let purpose = Purpose::payment(hash);
    let Some(order) = valid_order(books, &purpose).filter(|order| order.kind == Kind::Ordered) else { return };
    if offered_msat(books, hash) > 0 {
        return;
    }
    let for_ms = order.until_ms - books.now_ms();
    for (total, msat) in unassign(books, &purpose, u64::MAX) {
        let today = total.today(books);
        draw(books, today, msat);
        increase(books, total.owed(&purpose), msat, for_ms);
        suspended(&purpose).raise(books, for_ms);
    }
}

/// Counts a suspended order again, or voids it if a total has no room. It refuses nothing, because that would hold the
/// channel of a stranger's forward with this hash. Such a forward voids the order too, or it could fill the totals.
pub fn resume(books: &mut dyn Books, hash: &Digest) {
    let purpose = Purpose::payment(hash);
    if suspended(&purpose).get(books).is_none() {
        return;
    }
    suspended(&purpose).remove(books);
    let order = valid_order(books, &purpose).filter(|order| order.kind == Kind::Ordered);
    let mut owed = vec![];
    for total in Total::all(books) {
        let msat = noted_msat(books, &total.owed(&purpose)).min(order.map_or(0, |order| order.left_msat));
        remove(books, total.owed(&purpose));
        owed.push((total, msat));
    }
    if check_own_payment(books, hash).is_ok() && owed.iter().all(|(total, msat)| *msat <= total.left_msat(books)) {
        for (total, msat) in owed {
            total.add(books, msat);
            total.assign(books, &purpose, msat);
        }
    } else if let Some(order) = order {
        books.set_order(purpose, Some(Order { left_msat: 0, ..order }));
    }
}

/// Saves most payments the search through all totals.
fn suspended(order: &Purpose) -> Flag {
    Flag::at(order.beside("is suspended"))
}

/// Takes up to `msat` of an order's parts in the operators' totals, and as much of those in the tiers'. Several orders
/// for an offer add up, so each total on its own could get back what another has paid for.
fn unassign(books: &mut dyn Books, order: &Purpose, msat: u64) -> Vec<(Total, u64)> {
    let (mut of_operators, mut of_tiers) = (msat, msat);
    let mut taken = vec![];
    for total in Total::all(books) {
        let left_msat = match total {
            Total::Operator(_) => &mut of_operators,
            Total::Tier(_) => &mut of_tiers,
        };
        let part = total.part(books, order);
        let msat = noted_msat(books, &part).min(*left_msat);
        if msat > 0 {
            *left_msat -= draw(books, part, msat);
            taken.push((total, msat));
        }
    }
    taken
}

fn increase(books: &mut dyn Books, purpose: Tally, msat: u64, for_ms: u64) {
    if msat > 0 {
        let sum_msat = noted_msat(books, &purpose).saturating_add(msat);
        note(books, purpose, sum_msat, for_ms);
    }
}
