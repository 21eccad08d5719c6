//! What the bound knows of a payment outside its channels: its order.

use crate::{
    channel::Digest,
    notes::{Flag, Msat, Tally},
    orders::{Kind, Purpose},
    spending::{
        Books,
        approval::DAY_MS,
        budget::{noted_msat, valid_order},
        settle::offered_msat,
    },
};

/// Blocks renew the note of a payment for as long as it has HTLCs.
const COVERED_MS: u64 = 60 * DAY_MS;

/// What a probe has in place of an order. No operator's order needs as much.
pub const PROBE_MSAT: u64 = u64::MAX;

/// Whether this ordered amount is that of a probe. Real HTLCs could never use up half of it.
pub fn is_probe(ordered_msat: u64) -> bool {
    ordered_msat > PROBE_MSAT / 2
}

/// What operators have ordered for a hash. A reservation from the daily allowance is no order.
pub(super) fn ordered_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let order = valid_order(books, &Purpose::payment(hash)).filter(|order| order.kind != Kind::Allowed);
    order.map_or(0, |order| order.left_msat).max(noted_msat(books, &Tally::covered(hash)))
}

/// Notes the ordered part of a payment's HTLCs, because they can outlast their order by weeks.
pub fn note_covered(books: &mut dyn Books, hash: &Digest) {
    if books.bound().is_none() {
        return;
    }
    let (covered, now_ms) = (Tally::covered(hash), books.now_ms());
    match ordered_msat(books, hash) {
        0 => covered.remove(books),
        ordered_msat => match offered_msat(books, hash) {
            0 => covered.remove(books),
            offered_msat => {
                // A probe must never come to look like an ordered payment.
                let msat = if is_probe(ordered_msat) { ordered_msat } else { ordered_msat.min(offered_msat) };
                if noted_msat(books, &covered) != msat || covered.until_ms(books) <= now_ms + COVERED_MS / 2 {
                    covered.set(books, Msat(msat), now_ms + COVERED_MS);
                }
            }
        },
    }
}

/// Release 0.4 has let HTLCs pay for claims that had no room, and has marked their payments so.
pub(super) fn overpaid(hash: &Digest) -> Flag {
    Flag::at(Purpose::of(b"overpaid", &hash.0))
}
