//! What the bound knows of a payment outside its channels: its order, and the fees of its claims.

use super::quota::{self, Need};
use crate::{
    Refusal,
    channel::Digest,
    notes::{Flag, Msat, Tally},
    orders::{Kind, LASTING_MS, Purpose},
    spending::{
        Books,
        approval::DAY_MS,
        budget::{note, noted_msat, valid_order},
        settle::offered_msat,
    },
};

/// Blocks renew the note of a payment for as long as it has HTLCs.
const COVERED_MS: u64 = 60 * DAY_MS;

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
        msat => match msat.min(offered_msat(books, hash)) {
            0 => covered.remove(books),
            msat if noted_msat(books, &covered) == msat && covered.until_ms(books) > now_ms + COVERED_MS / 2 => {}
            msat => covered.set(books, Msat(msat), now_ms + COVERED_MS),
        },
    }
}

/// Notes what the watchtower pays for the claim of one of a payment's incoming HTLCs. It counts once a receipt or a forward
/// relies on that HTLC.
pub fn note_claim(books: &mut dyn Books, hash: &Digest, fee_msat: u64) {
    if fee_msat > noted_msat(books, &Tally::claim_fee(hash)) {
        // The signature never expires.
        note(books, Tally::claim_fee(hash), fee_msat, LASTING_MS);
    }
}

/// Writes off the payments that a transaction claims, if their HTLCs can pay a fee for which there is no room. Without the
/// claim, all of their money would be lost, and no worth has relied on it.
pub fn overpay(books: &mut dyn Books, spare_msat: &[(Digest, u64)], msat: u64, full: Refusal) -> Result<(), Refusal> {
    if spare_msat.iter().map(|(_, msat)| *msat).fold(0, u64::saturating_add) < msat {
        return Err(full);
    }
    for (hash, _) in spare_msat {
        quota::check_note(books, &overpaid(hash).key(), Need::ClaimedValue)?;
        overpaid(hash).raise(books, LASTING_MS);
    }
    Ok(())
}

pub(super) fn overpaid(hash: &Digest) -> Flag {
    Flag::at(Purpose::of(b"overpaid", &hash.0))
}
