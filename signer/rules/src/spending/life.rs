//! What the orders for a hash give to its grant.

use super::{
    Books,
    approval::DAY_MS,
    budget::{draw, valid_order},
    repeats, totals,
};
use crate::{
    Refusal, Rule,
    channel::Digest,
    orders::{Kind, Order, Purpose},
};

/// Returns how much [`take`] would give now.
pub fn room_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let order = valid_order(books, &Purpose::payment(hash)).filter(|order| order.kind != Kind::Allowed);
    order.map_or(0, |order| order.left_msat)
}

pub fn take(books: &mut dyn Books, hash: &Digest, msat: u64) -> Result<(), Refusal> {
    totals::resume(books, hash);
    if room_msat(books, hash) < msat {
        return Rule::PaymentCovered.refuse(format!("payment {hash:?} exceeds its order"));
    }
    draw(books, Purpose::payment(hash), msat);
    Ok(())
}

pub fn give_back(books: &mut dyn Books, hash: &Digest, msat: u64) {
    if let Some(order) = valid_order(books, &Purpose::payment(hash)) {
        books.set_order(Purpose::payment(hash), Some(Order { left_msat: order.left_msat + msat, ..order }));
    }
}

pub fn spend(books: &mut dyn Books, hash: &Digest, _msat: u64) {
    let expired = Order { left_msat: 0, until_ms: books.now_ms() + DAY_MS, kind: Kind::Income };
    let order = valid_order(books, &Purpose::payment(hash)).unwrap_or(expired);
    books.set_order(Purpose::payment(hash), Some(Order { kind: Kind::Income, ..order }));
}

pub fn grant_ended(books: &mut dyn Books, hash: &Digest) {
    totals::suspend(books, hash);
}

pub fn use_rebalance(books: &mut dyn Books, hash: &Digest, msat: u64) -> u64 {
    draw(books, Purpose::rebalance(hash), msat)
}

/// Lets orders pay for up to this much of a new channel's push, and returns how much.
pub fn push(books: &mut dyn Books, msat: u64) -> u64 {
    let pushed_msat = draw(books, Purpose::push(), msat);
    if pushed_msat > 0 {
        repeats::count_payment(books, &Purpose::push(), pushed_msat);
    }
    pushed_msat
}
