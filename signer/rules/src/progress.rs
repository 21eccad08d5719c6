//! How far the replicas' database has come, as its leaders report it. A new leader learns from it whether its database
//! is an old copy. No rule depends on it.
//!
//! It is kept in two notes that never expire, so that signers of earlier releases can share the guard.

use holdfast_proto::signer::v1::Progress;

use crate::{
    notes::{CURRENT, Note, Stored},
    orders::Purpose,
    spending::Books,
};

#[derive(Clone, Copy, Default)]
pub struct Count(pub u64);

/// The wallet's next addresses.
#[derive(Clone, Copy, Default)]
struct Indexes {
    receive: u32,
    change: u32,
}

impl Stored for Count {
    fn encode(self) -> u64 {
        self.0
    }

    fn decode(stored: u64) -> Self {
        Self(stored)
    }
}

impl Stored for Indexes {
    fn encode(self) -> u64 {
        u64::from(self.receive) << 32 | u64::from(self.change)
    }

    fn decode(stored: u64) -> Self {
        Self { receive: (stored >> 32) as u32, change: stored as u32 }
    }
}

pub fn count() -> Note<Count> {
    Note::at(Purpose::of(b"progress", b"count"))
}

fn indexes() -> Note<Indexes> {
    Note::at(Purpose::of(b"progress", b"indexes"))
}

/// One report raises the count by at most this, so no replica can use up the numbers. An honest one adds 1. If the
/// record is far behind, it catches up within a few reports.
const MAX_STEP: u64 = 1 << 24;

pub fn recorded(books: &dyn Books) -> Progress {
    let Indexes { receive, change } = indexes().get(books).unwrap_or_default();
    let count = Progress::possible_count(count().get(books).unwrap_or_default().0);
    Progress { count, next_receive_index: receive, next_change_index: change }
}

/// Ignores a report that a newer one has overtaken.
pub fn record(books: &mut dyn Books, progress: Progress) {
    let known = recorded(books).count;
    if progress.count <= known {
        return;
    }
    count().set(books, Count(progress.count.min(known + MAX_STEP)), CURRENT);
    let next = Indexes { receive: progress.next_receive_index, change: progress.next_change_index };
    indexes().set(books, next, CURRENT);
}
