//! An idempotency key pays an address, an offer or a new channel once, whatever fee and expiry each repetition orders.
//!
//! A transaction does not name its order. So all that the payee has got since the key's first order counts against the key.
//! All pushes count as one payee, and so do all channels of one capacity.

use super::{
    books::Books,
    budget::{note, noted_msat, valid_order},
};
use crate::{
    notes::{Note, Stored},
    orders::Purpose,
};

/// Since the key's last order. Signers hold all notes in memory, so they cannot keep them for ever.
const REMEMBERED_MS: u64 = 90 * 24 * 3600 * 1000;

/// The payee's total when a key's first order came, in millisatoshi. `None` after a loss of records.
#[derive(Clone, Copy)]
struct Before(Option<u64>);

impl Stored for Before {
    fn encode(self) -> u64 {
        self.0.map_or(0, |msat| msat.saturating_add(1))
    }

    fn decode(stored: u64) -> Self {
        Self(stored.checked_sub(1))
    }
}

/// The most that the key may have paid. `None` if it is new.
pub fn paid_msat(books: &dyn Books, payee: &Purpose, key: &Purpose) -> Option<u64> {
    let Before(before_msat) = Note::at(*key).get(books)?;
    Some(before_msat.and_then(|msat| noted_msat(books, &payee.total()).checked_sub(msat)).unwrap_or(u64::MAX))
}

pub fn remember(books: &mut dyn Books, payee: &Purpose, key: Purpose) {
    remember_for(books, payee, key, REMEMBERED_MS);
}

pub fn remember_for(books: &mut dyn Books, payee: &Purpose, key: Purpose, for_ms: u64) {
    let key = Note::at(key);
    let before = key.get(books).unwrap_or(Before(Some(noted_msat(books, &payee.total()))));
    key.keep(books, before, for_ms);
    note(books, payee.total(), 0, for_ms);
}

pub fn count_payment(books: &mut dyn Books, payee: &Purpose, msat: u64) {
    if let Some(total) = valid_order(books, &payee.total()) {
        note(books, payee.total(), total.left_msat.saturating_add(msat), 0);
    }
}
