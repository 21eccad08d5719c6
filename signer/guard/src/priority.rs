//! Which threads may decide now. The defence comes first, so that no flood of requests can stall it.
//!
//! A thread has priority during one use of the guard. A round of the defence has thousands of uses, and a slow request
//! fits between any two. So a round that has spent [`STORE_TIMEOUT`] at the guard is *overdue*, and keeps its priority.

use std::{
    collections::HashMap,
    thread::ThreadId,
    time::{Duration, Instant},
};

use super::STORE_TIMEOUT;

#[derive(Default)]
pub(super) struct Priorities {
    /// The threads that use the guard with priority, and since when.
    uses: HashMap<ThreadId, Instant>,
    rounds: HashMap<ThreadId, Round>,
}

#[derive(Default)]
struct Round {
    spent: Duration,
    /// If it is overdue. Its priority lapses between uses, so that a slow bitcoind does not stop payments.
    keeps_until: Option<Instant>,
    has_given_up: bool,
}

impl Priorities {
    pub(super) fn begin_round(&mut self, thread: ThreadId) {
        self.rounds.insert(thread, Round::default());
    }

    pub(super) fn end_round(&mut self, thread: ThreadId) {
        self.rounds.remove(&thread);
    }

    pub(super) fn begin_use(&mut self, thread: ThreadId, now: Instant) {
        self.uses.insert(thread, now);
    }

    pub(super) fn end_use(&mut self, thread: ThreadId, now: Instant) {
        if let (Some(since), Some(round)) = (self.uses.remove(&thread), self.rounds.get_mut(&thread)) {
            round.spent += now - since;
            round.keeps_until = (round.spent >= STORE_TIMEOUT).then_some(now + STORE_TIMEOUT);
        }
    }

    pub(super) fn has_priority(&self, thread: ThreadId) -> bool {
        self.uses.contains_key(&thread)
    }

    pub(super) fn must_wait(&self, thread: ThreadId, now: Instant) -> bool {
        let is_kept = self.rounds.iter().any(|(of, round)| *of != thread && round.keeps_until > Some(now));
        !self.has_priority(thread) && (is_kept || !self.uses.is_empty())
    }

    /// Whether this thread should keep the other signers out too.
    pub(super) fn needs_lock(&self, thread: ThreadId) -> bool {
        self.rounds.get(&thread).is_some_and(|round| round.keeps_until.is_some() && !round.has_given_up)
    }

    /// The lock has not helped, so the store is away. Waiting for it again would delay the claims that need no store.
    pub(super) fn give_up_lock(&mut self, thread: ThreadId) {
        self.rounds.entry(thread).and_modify(|round| round.has_given_up = true);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn only_an_overdue_round_keeps_its_priority_and_not_while_bitcoind_hangs() {
        let (tower, call) = (thread::current().id(), thread::spawn(|| ()).thread().id());
        let (mut priorities, mut now) = (Priorities::default(), Instant::now());
        priorities.begin_round(tower);
        for is_overdue in [false, true] {
            now += 100 * STORE_TIMEOUT;
            priorities.begin_use(tower, now);
            assert!(priorities.must_wait(call, now) && !priorities.must_wait(tower, now));
            now += STORE_TIMEOUT / 2;
            priorities.end_use(tower, now);
            assert_eq!([priorities.must_wait(call, now), priorities.needs_lock(tower)], [is_overdue; 2]);
        }
        assert!(!priorities.must_wait(call, now + STORE_TIMEOUT));
        priorities.give_up_lock(tower);
        assert!(!priorities.needs_lock(tower));
        priorities.end_round(tower);
        assert!(!priorities.must_wait(call, now));
    }
}
