//! The ways to pay for a request: the daily allowance, an order, or a pass.

use super::books::Books;
use crate::{
    Refusal,
    notes::Amount,
    orders::{Kind, Order, Purpose},
    pass::Pass,
    purses::{self, Limit, sizes},
};

/// For how long a transaction can be replaced by one with a higher fee. Bitcoin nodes forget it after two weeks.
pub(crate) const REPLACEABLE_MS: u64 = 14 * 24 * 3600 * 1000;

/// The amount that the node may spend today without an order.
pub fn allowance_msat(books: &dyn Books) -> u64 {
    own_limit_msat(books).min(books.bound().sat.saturating_mul(1000))
}

/// The bound keeps to its own limit, so the allowance need not know that.
fn own_limit_msat(books: &dyn Books) -> u64 {
    sizes::limit_msat(books, Limit::Allowance)
}

pub(crate) fn allowance_left_msat(books: &dyn Books) -> u64 {
    own_limit_msat(books).saturating_sub(purses::today(books).used_msat(Limit::Allowance))
}

/// The daily allowance is too small.
#[derive(Debug, thiserror::Error)]
#[error("needs {needed_sat}sat of the daily allowance, which has {left_sat}sat left")]
pub struct Shortfall {
    needed_sat: u64,
    left_sat: u64,
}

pub(crate) fn check_allowance(books: &dyn Books, msat: u64) -> Result<(), Shortfall> {
    let left_msat = allowance_left_msat(books);
    match msat <= left_msat {
        true => Ok(()),
        false => Err(Shortfall { needed_sat: msat.div_ceil(1000), left_sat: left_msat / 1000 }),
    }
}

/// Charges the daily allowance for an amount that no order covers. Call [`check_allowance`] first, for a better refusal.
pub(crate) fn take_allowance(books: &mut dyn Books, msat: u64) -> Result<(), Refusal> {
    purses::spend(books, Limit::Allowance, msat).or_else(|full| sizes::refuse(books, full))
}

/// The allowance as operators see it.
pub struct Allowance {
    pub daily_sat: u64,
    pub spent_sat: u64,
    pub fees_sat: u64,
}

impl Allowance {
    pub fn of(books: &dyn Books) -> Self {
        let today = books.today();
        Self {
            daily_sat: allowance_msat(books) / 1000,
            spent_sat: purses::today(books).used_msat(Limit::Allowance).div_ceil(1000),
            fees_sat: today.fees_msat.saturating_add(today.deadline_fees_msat) / 1000,
        }
    }
}

/// An order that has not expired.
pub fn valid_order(books: &dyn Books, purpose: &Purpose) -> Option<Order> {
    books.order(purpose).copied().filter(|order| order.until_ms > books.now_ms())
}

/// The amount of an order or a tally that has not expired.
pub fn noted_msat(books: &dyn Books, of: &impl Amount) -> u64 {
    valid_order(books, &of.key()).map_or(0, |noted| noted.left_msat)
}

/// Raises the amount of an order or a tally to `msat`, and keeps it for at least `for_ms`.
pub fn note(books: &mut dyn Books, of: impl Amount, msat: u64, for_ms: u64) {
    let known_ms = valid_order(books, &of.key()).map_or(0, |known| known.until_ms);
    let until_ms = known_ms.max(books.now_ms().saturating_add(for_ms));
    let left_msat = noted_msat(books, &of).max(msat);
    books.set_order(of.key(), Some(Order { left_msat, until_ms, kind: Kind::Ordered }));
}

/// Takes up to `msat` from an order or a tally, and returns how much.
pub fn draw(books: &mut dyn Books, of: impl Amount, msat: u64) -> u64 {
    let Some(order) = valid_order(books, &of.key()).filter(|_| msat > 0) else { return 0 };
    books.set_order(of.key(), Some(Order { left_msat: order.left_msat.saturating_sub(msat), ..order }));
    msat.min(order.left_msat)
}

/// Frees the room of an order or a tally. Writes nothing if there is none.
pub fn remove(books: &mut dyn Books, of: impl Amount) {
    if books.order(&of.key()).is_some() {
        books.set_order(of.key(), None);
    }
}

/// Records a pass, or changes the amount of an earlier one.
pub fn give_pass(books: &mut dyn Books, pass: &Pass, for_ms: u64) {
    let known = valid_order(books, &pass.purpose);
    // The id may name any note. Lowering a note could cost more than the amount that the operator saw.
    if known.is_none_or(|known| known.kind == Kind::Pass || known.left_msat < pass.msat) {
        let until_ms = known.map_or(0, |known| known.until_ms).max(books.now_ms() + for_ms);
        books.set_order(pass.purpose, Some(Order { left_msat: pass.msat, until_ms, kind: Kind::Pass }));
    }
}

pub fn has_pass(books: &dyn Books, pass: &Pass) -> bool {
    valid_order(books, &pass.purpose).is_some_and(|given| given.left_msat >= pass.msat)
}

/// Uses up a pass, if an operator has given it.
pub(crate) fn use_pass(books: &mut dyn Books, pass: &Pass) -> bool {
    let given = has_pass(books, pass);
    if given {
        books.set_order(pass.purpose, None);
    }
    given
}
