//! Revoking an operator takes back what is left of their orders and passes.
//!
//! Orders for one purpose add up, so a note beside the sum keeps each operator's share. The signer cannot tell whose
//! share was spent, and takes back as much as may be left of it.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    bytes::Digest,
    orders::{Order, Purpose},
    spending::{
        Books,
        budget::{note, noted_msat, valid_order},
        settle::offered_msat,
    },
};

/// The owner of what an invoice draws from the orders for its offer. Any revocation takes that back.
pub const ANY_OPERATOR: &str = "";

/// Notes that `operator` has just added `msat` to an order.
pub fn attribute(books: &mut dyn Books, purpose: Purpose, operator: &str, msat: u64) {
    let Some(order) = valid_order(books, &purpose).filter(|_| msat > 0) else { return };
    let share = purpose.share_of(operator);
    let total_msat = noted_msat(books, &share).saturating_add(msat).min(order.left_msat);
    let for_ms = order.until_ms - books.now_ms();
    note(books, share, total_msat, for_ms);
    // This may have prolonged what others have ordered, so their shares must last as long.
    let shares = books.orders(purpose.bucket()).into_iter().flat_map(|orders| orders.0.range(purpose.shares()));
    let shorter: Vec<_> = shares.filter(|(_, share)| share.until_ms < order.until_ms).map(|(id, _)| *id).collect();
    shorter.into_iter().for_each(|share| note(books, share, 0, for_ms));
}

/// Takes an operator's shares out of these orders. The HTLCs of the payments `in_flight` keep their part, because a
/// refusal would hold their channels and save nothing.
pub fn take_back(books: &mut dyn Books, operator: &str, orders: &[Purpose], in_flight: &[Digest]) {
    let in_flight: BTreeSet<_> = in_flight.iter().copied().collect();
    let kept: BTreeMap<_, _> =
        in_flight.iter().map(|hash| (Purpose::payment(hash), offered_msat(books, hash))).collect();
    for purpose in orders {
        for share in [operator, ANY_OPERATOR].map(|owner| purpose.share_of(owner)) {
            let Some((order, taken)) = valid_order(books, purpose).zip(valid_order(books, &share)) else { continue };
            let kept_msat = kept.get(purpose).map_or(0, |msat| order.left_msat.min(*msat));
            let left_msat = order.left_msat.saturating_sub(taken.left_msat).max(kept_msat);
            books.set_order(*purpose, Some(Order { left_msat, ..order }));
            books.set_order(share, None);
        }
    }
}
