//! One time for all signers, which never goes back. Notes expire and days begin by it, so no signer relies on a note that
//! another has found expired.
//!
//! It is kept in a note, so that signers of earlier releases can share the guard.
//!
//! A signer ignores a clock that is a day or more ahead. On the main network, a new day also needs a block whose time
//! is at most three hours short of it.

use crate::{
    notes::{CURRENT, Note, Stored},
    orders::{Kind, Purpose},
    spending::{Books, approval::DAY_MS},
};

/// In milliseconds since 1970.
#[derive(Clone, Copy)]
struct Time(u64);

impl Stored for Time {
    /// So that no revocation takes it for an order.
    const KIND: Kind = Kind::Income;

    fn encode(self) -> u64 {
        self.0
    }

    fn decode(stored: u64) -> Self {
        Self(stored)
    }
}

fn last_change() -> Note<Time> {
    Note::at(Purpose::of(b"time", &[]))
}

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
        let now = Time(books.now_ms());
        last_change().set(books, now, CURRENT);
    }
}

fn recorded_ms(books: &dyn Books) -> Option<u64> {
    last_change().get(books).map(|Time(ms)| ms)
}
