//! The order of a Lightning payment does not expire while the payment runs.
//!
//! LDK queues an HTLC while its peer is silent, and cannot take it back. If the order expired meanwhile, the signer would
//! refuse the channel's next commitment. So an approval postpones the order's expiry, and the payment's end restores it.
//!
//! The amount stays in the order itself, so signers of all releases draw from the same sum.

use super::{approval::DAY_MS, books::Books, budget::valid_order};
use crate::{
    bound::payments::is_probe,
    notes::{Note, Stored},
    orders::{Kind, Order, Purpose},
};

/// A leader can die before it reports a payment's end. After this time, LDK has dropped any queued HTLC as expired.
const LONGEST_MS: u64 = 30 * DAY_MS;

/// Postpones the expiry of an operator's order. A repeated call postpones it no further.
pub fn begin(books: &mut dyn Books, purpose: &Purpose) {
    let Some(order) = valid_order(books, purpose) else { return };
    if order.kind == Kind::Ordered && !is_probe(order.left_msat) && own_expiry(purpose).get(books).is_none() {
        postpone(books, purpose, order.until_ms);
    }
}

/// Records that a further order, which lasts until `until_ms`, has joined one that may be in use.
pub fn renew(books: &mut dyn Books, purpose: &Purpose, until_ms: u64) {
    if own_expiry(purpose).get(books).is_some_and(|Expiry(own_ms)| own_ms < until_ms) {
        postpone(books, purpose, until_ms);
    }
}

/// Restores the order's own expiry, which may have passed.
pub fn end(books: &mut dyn Books, purpose: &Purpose) {
    let Some(Expiry(own_ms)) = own_expiry(purpose).get(books) else { return };
    own_expiry(purpose).remove(books);
    let Some(order) = valid_order(books, purpose) else { return };
    // The record of a paid hash must outlast other orders for it that a replica has held back.
    let until_ms = if order.kind == Kind::Income { own_ms.max(books.now_ms() + DAY_MS) } else { own_ms };
    set_expiry(books, purpose, until_ms.min(order.until_ms));
}

fn postpone(books: &mut dyn Books, purpose: &Purpose, own_ms: u64) {
    let until_ms = own_ms.saturating_add(LONGEST_MS);
    own_expiry(purpose).set(books, Expiry(own_ms), until_ms);
    set_expiry(books, purpose, until_ms);
}

/// The operators' shares get the same expiry, so that a revocation finds them for as long as the order lasts.
fn set_expiry(books: &mut dyn Books, purpose: &Purpose, until_ms: u64) {
    let stored = books.orders(purpose.bucket()).into_iter().flat_map(|orders| orders.0.range(purpose.shares()));
    let valid: Vec<_> = stored.filter_map(|(key, _)| Some((*key, valid_order(books, key)?))).collect();
    for (key, order) in valid {
        books.set_order(key, Some(Order { until_ms, ..order }));
    }
}

/// This note exists while the order is in use.
fn own_expiry(order: &Purpose) -> Note<Expiry> {
    Note::at(order.beside("own expiry"))
}

/// A time in milliseconds since 1970.
#[derive(Clone, Copy)]
struct Expiry(u64);

impl Stored for Expiry {
    fn encode(self) -> u64 {
        self.0
    }

    fn decode(stored: u64) -> Self {
        Self(stored)
    }
}
