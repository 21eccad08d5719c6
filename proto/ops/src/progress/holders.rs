//! Tells a thread that may hold the lock for which a late duty waits from one that only works beside it. Does no IO.
//!
//! A thread is *busy* while it is runnable, or waits for a call. During a deadlock, some thread may be busy at every check:
//! timers wait for a loaded processor, and each handshake calls a signer. But such threads rest again and again. One that
//! holds a lock for long does not rest, and one that was ahead in the lock's queue gets only one turn.

use std::collections::{BTreeMap, BTreeSet};

use super::threads::ThreadId;

/// A thread works steadily if it was busy at this many of the last eight checks.
const STEADY: u32 = 5;

/// The threads that have been busy since a duty became late.
#[derive(Default)]
pub(super) struct Holders(BTreeMap<ThreadId, Record>);

#[derive(Default)]
struct Record {
    /// One bit for each of the latest checks.
    busy: u8,
    has_rested: bool,
}

impl Holders {
    /// Counts one check, and returns whether any thread may be holding a lock.
    pub fn check(&mut self, busy: &BTreeSet<ThreadId>) -> bool {
        for id in busy {
            self.0.entry(*id).or_default();
        }
        for (id, record) in &mut self.0 {
            record.busy = (record.busy << 1) | u8::from(busy.contains(id));
            record.has_rested |= !busy.contains(id);
        }
        self.0.values().any(|record| !record.has_rested || record.busy.count_ones() >= STEADY)
    }

    /// A thread that has finished a job holds no lock, even if it begins the next job at once.
    pub fn finish_job(&mut self, thread: ThreadId) {
        self.0.entry(thread).and_modify(|record| *record = Record { busy: 0, has_rested: true });
    }
}
