//! The orders, paid hashes and keys that version 0.5 or earlier has recorded.
//!
//! Those versions *pooled* all orders for a payee in one note, and counted them against their caps at once. The keys of
//! notes are hashed, so no upgrade can convert them. Instead, a pool pays where no life does, until it expires. A pass for a
//! payee is such a pool too.

use bitcoin::consensus::serialize;

use super::{Item, OfferInvoice, Payee, Terms};
use crate::{
    channel::Digest,
    notes::Tally,
    orders::{Kind, Order, Purpose},
    spending::{
        Books,
        approval::DAY_MS,
        budget::{draw, note, noted_msat, remove, valid_order},
        totals::Total,
    },
};

fn pool(books: &dyn Books, payee: &Purpose) -> Option<Order> {
    // The note of a hash may also be a reservation of the allowance, or a probe.
    valid_order(books, payee).filter(|pool| pool.kind != Kind::Allowed && pool.left_msat < u64::MAX)
}

pub(super) fn pooled_msat(books: &dyn Books, payee: &Purpose) -> u64 {
    pool(books, payee).map_or(0, |pool| pool.left_msat)
}

/// Lets a pool pay for up to this much, and returns how much.
pub(crate) fn draw_pooled(books: &mut dyn Books, payee: &Purpose, msat: u64) -> u64 {
    let drawn_msat = msat.min(pooled_msat(books, payee));
    if draw(books, *payee, drawn_msat) > 0 {
        remove(books, unpaid_mark(payee, drawn_msat));
        if let Some(total) = valid_order(books, &total_paid(payee)) {
            note(books, total_paid(payee), total.left_msat.saturating_add(drawn_msat), 0);
        }
    }
    drawn_msat
}

pub(super) fn give_up(books: &mut dyn Books, payee: &Purpose) {
    if pool(books, payee).is_some_and(|pool| pool.kind == Kind::Ordered) {
        draw(books, *payee, u64::MAX);
    }
}

pub(super) fn is_paid(books: &dyn Books, hash: &Digest) -> bool {
    valid_order(books, &Purpose::payment(hash)).is_some_and(|paid| paid.kind == Kind::Income)
}

/// The note of a key has one more than its payee had got when its first order came, or zero after a loss of records.
pub(super) fn may_have_paid(books: &dyn Books, item: &Item) -> bool {
    match &item.payee {
        Payee::Hash(hash) => is_paid(books, hash),
        Payee::Internal(_) | Payee::Miners => false,
        _ => valid_order(books, &item.id(books)).is_some_and(|key| {
            key.kind == Kind::Pass
                || key.left_msat.checked_sub(1) != Some(noted_msat(books, &total_paid(&item.purpose(books))))
        }),
    }
}

/// Returns how much of a pool may be left of an order that this one repeats.
pub(super) fn unused_msat(books: &dyn Books, item: &Item) -> u64 {
    let payee = item.purpose(books);
    let Some(pool) = pool(books, &payee).filter(|pool| pool.kind == Kind::Ordered) else { return 0 };
    pool.left_msat.min(match item.payee {
        Payee::Hash(_) => u64::MAX,
        Payee::Address(_) if !item.has_key => noted_msat(books, &unpaid_mark(&payee, item.msat)),
        _ if may_have_paid(books, item) => 0,
        Payee::Address(_) => noted_msat(books, &contribution(&item.id(books))),
        _ => valid_order(books, &item.id(books)).map_or(0, |_| item.msat),
    })
}

/// Whether a pool has all that a repetition asks for, and time left.
pub(super) fn covers(books: &dyn Books, item: &Item) -> bool {
    pool(books, &item.purpose(books)).is_some_and(|pool| pool.until_ms > books.now_ms() + DAY_MS / 2)
        && (1..=unused_msat(books, item)).contains(&item.msat)
        && !matches!(&item.payee, Payee::Hash(hash) if super::room_msat(books, hash) < item.msat)
}

/// Takes an order out of its pool, because its repetition gets a life.
pub(super) fn replace(books: &mut dyn Books, item: &Item) {
    let payee = item.purpose(books);
    let msat = unused_msat(books, item);
    let mark = if item.has_key { contribution(&item.id(books)) } else { unpaid_mark(&payee, item.msat) };
    if draw(books, payee, msat) > 0 {
        remove(books, mark);
    }
}

/// The order of a failed payment was taken out of these totals, and counts again when it is used.
pub(super) fn owed_totals(books: &dyn Books, hash: &Digest) -> Vec<Total> {
    let order = Purpose::payment(hash);
    let is_owed = |total: &Total| {
        let note = match total {
            Total::Operator(name) => format!("owed to operator {name}"),
            Total::Tier(index) => format!("owed to tier {index}"),
        };
        noted_msat(books, &order.beside(&note)) > 0
    };
    match pool(books, &order) {
        Some(Order { kind: Kind::Ordered, .. }) => Total::all(books).into_iter().filter(is_owed).collect(),
        _ => vec![],
    }
}

/// Returns what orders had used of a total on this day.
pub(crate) fn counted_msat(books: &dyn Books, total: &Total, day: u64) -> u64 {
    let note = match total {
        Total::Operator(name) => Tally::ordered_by(name, day),
        Total::Tier(index) => Tally::tier(*index as u64, day),
    };
    books.order(&note.key()).map_or(0, |note| note.left_msat)
}

pub(super) fn has_drawn(books: &dyn Books, hash: &Digest) -> bool {
    noted_msat(books, &Tally::drawn(hash)) > 0
}

/// Moves the grant for an invoice out of the pool for its offer. All its invoices share a fee limit.
pub(super) fn lend(books: &mut dyn Books, invoice: &OfferInvoice, msat: u64) -> Option<Terms> {
    let pool = pool(books, &invoice.offer).filter(|pool| pool.left_msat >= msat)?;
    let fee_limit = Purpose::fee_limit(&invoice.offer);
    let fee_msat = msat.saturating_sub(invoice.msat);
    if pool.kind != Kind::Pass && valid_order(books, &fee_limit).is_some_and(|limit| limit.left_msat < fee_msat) {
        return None;
    }
    draw(books, fee_limit, fee_msat);
    draw_pooled(books, &invoice.offer, msat);
    Some(Terms {
        by: None,
        has_key: false,
        msat,
        fee_msat,
        until_ms: pool.until_ms,
        cap: None,
        tier: None,
        reserved: None,
    })
}

pub(super) fn use_internal(books: &mut dyn Books, hash: &Digest, msat: u64) -> bool {
    draw(books, Purpose::of(b"internal", &serialize(&(hash.0, msat))), u64::MAX) >= msat
}

/// Takes a revoked operator's share out of a pool. The share without a name is what an invoice has drawn from its offer.
pub(crate) fn revoke(books: &mut dyn Books, pool: &Purpose, operator: &str) {
    for owner in [operator, ""] {
        let mut share = pool.beside(owner).id();
        share[..16].copy_from_slice(&pool.id()[..16]);
        let share_msat = draw(books, Purpose::from_id(share), u64::MAX);
        draw(books, *pool, share_msat);
    }
}

fn total_paid(payee: &Purpose) -> Purpose {
    payee.beside("total paid")
}

fn contribution(key: &Purpose) -> Purpose {
    key.beside("contribution of a key")
}

/// This note says that a payout without a key is not paid yet.
fn unpaid_mark(payee: &Purpose, msat: u64) -> Purpose {
    payee.beside(&format!("amount {msat}"))
}
