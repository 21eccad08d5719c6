//! One time for all signers, which never goes back. Notes expire and days begin by it, so no signer relies on a note that
//! another has found expired.
//!
//! It is kept in a note, so that signers of earlier releases can share the guard.

use super::{
    orders::{Kind, Order, Purpose},
    spending::{Books, approval::DAY_MS},
};

/// The time advances in steps, so that few commits have to record it.
const STEP_MS: u64 = 60 * 1000;

/// The later of this signer's clock and the time of the last change.
pub fn shared_ms(books: &dyn Books) -> u64 {
    let own_ms = books.clock_ms() / STEP_MS * STEP_MS;
    // A clock that was far ahead must not stop the days, or make every order expire.
    recorded_ms(books).filter(|ms| *ms < books.clock_ms() + DAY_MS).map_or(own_ms, |ms| ms.max(own_ms))
}

/// Call it with every change of the records.
pub fn record(books: &mut dyn Books) {
    if recorded_ms(books) != Some(books.now_ms()) {
        let note = Order { left_msat: books.now_ms(), until_ms: u64::MAX, kind: Kind::Income };
        books.set_order(Purpose::time(), Some(note));
    }
}

fn recorded_ms(books: &dyn Books) -> Option<u64> {
    books.order(&Purpose::time()).map(|note| note.left_msat)
}
