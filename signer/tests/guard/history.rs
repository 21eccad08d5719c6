//! Checks answers for linearizability: is there one order of all calls, in which each takes effect between its request and
//! its answer, and in which a single signer would have answered the same?
//!
//! The search follows Wing and Gong, "Testing and verifying concurrent objects" (1993). It remembers which calls were
//! tried from which state, so it takes long only where many calls overlap.
//!
//! This module knows nothing of signers. A deployment test needs a [`Recorder`] around its calls, and a [`Model`].

use std::{
    collections::HashSet,
    fmt::Debug,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

/// What a correct system does with one call after another.
pub trait Model: Clone {
    type Ask: Clone + Debug;
    type Answer: Clone + Debug + PartialEq;

    fn answer(&mut self, ask: &Self::Ask) -> Self::Answer;

    /// Equal for equal states.
    fn key(&self) -> Vec<u8>;
}

/// A call as its caller saw it.
#[derive(Clone, Debug)]
pub struct Call<A, B> {
    pub ask: A,
    pub asked: u64,
    /// Without an answer, the call may have taken effect at any time, or never.
    pub answered: Option<(u64, B)>,
}

/// Records the calls of many threads.
pub struct Recorder<A, B> {
    clock: AtomicU64,
    calls: Mutex<Vec<Call<A, B>>>,
}

impl<A: Clone, B: Clone> Recorder<A, B> {
    pub fn new() -> Self {
        Self { clock: AtomicU64::new(0), calls: Mutex::default() }
    }

    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Makes a call, which gets the number of its record. `None` means that there was no answer.
    pub fn call(&self, ask: A, make: impl FnOnce(usize, &A) -> Option<B>) -> Option<B> {
        let id = {
            let mut calls = self.calls.lock().unwrap();
            calls.push(Call { ask: ask.clone(), asked: self.now(), answered: None });
            calls.len() - 1
        };
        let answer = make(id, &ask);
        let answered = self.now();
        self.calls.lock().unwrap()[id].answered = answer.clone().map(|answer| (answered, answer));
        answer
    }

    pub fn calls(&self) -> Vec<Call<A, B>> {
        self.calls.lock().unwrap().clone()
    }
}

/// Finds an order that explains all answers, from the state `first`. Fails with the calls that fit nowhere.
pub fn explain<M: Model>(first: M, calls: &[Call<M::Ask, M::Answer>]) -> Result<(), String> {
    let answered_at = |call: usize| calls[call].answered.as_ref().map_or(u64::MAX, |(at, _)| *at);
    let mut by_answer: Vec<_> = (0..calls.len()).collect();
    by_answer.sort_by_key(|call| answered_at(*call));
    let mut seen = HashSet::new();
    let mut furthest = (0, String::new());
    let mut open = vec![(vec![false; calls.len()], first)];
    while let Some((done, state)) = open.pop() {
        let left: Vec<_> = by_answer.iter().copied().filter(|call| !done[*call]).collect();
        // Nothing can follow a call that was answered before it was asked.
        let deadline = left.first().map_or(u64::MAX, |call| answered_at(*call));
        if deadline == u64::MAX {
            return Ok(());
        }
        let before = state.key();
        let mut wrong = vec![];
        // The first to be answered is tried first, because it is pushed last.
        for call in left.into_iter().rev().filter(|call| calls[*call].asked < deadline) {
            let mut next = state.clone();
            let answer = next.answer(&calls[call].ask);
            let key = next.key();
            match &calls[call].answered {
                Some((_, answered)) if *answered != answer => {
                    wrong.push(format!("  {:?}\n    was {answered:?}\n    not {answer:?}", calls[call].ask));
                    continue;
                }
                // It makes no difference whether this one took effect.
                None if key == before => continue,
                _ => {}
            }
            let mut done = done.clone();
            done[call] = true;
            if seen.insert((done.clone(), key)) {
                open.push((done, next));
            }
        }
        let count = done.iter().filter(|done| **done).count();
        if count >= furthest.0 && !wrong.is_empty() {
            furthest = (count, wrong.join("\n"));
        }
    }
    Err(format!("no order explains these answers, after {} others:\n{}", furthest.0, furthest.1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guard::asks::{Answer, Ask, World, broadcast, opened, release, sign};
    use crate::guard::rollback::refused;

    /// A history in which each call has its own time span. `None`: no answer.
    fn history(calls: Vec<(Ask, u64, u64, Option<Answer>)>) -> Result<(), String> {
        let mut world = World::new();
        opened(0).iter().for_each(|ask| assert_eq!(world.answer(ask), Answer::Done));
        let calls = calls.into_iter().map(|(ask, asked, answered, answer)| Call {
            ask,
            asked,
            answered: answer.map(|answer| (answered, answer)),
        });
        explain(world, &calls.collect::<Vec<_>>())
    }

    const DONE: Option<Answer> = Some(Answer::Done);

    fn look(state: impl FnOnce(&mut World)) -> Option<Answer> {
        let mut world = World::new();
        opened(0).iter().for_each(|ask| assert_eq!(world.answer(ask), Answer::Done));
        state(&mut world);
        Some(world.answer(&Ask::Look { channel: 0 }))
    }

    #[test]
    fn an_answer_from_stale_memory_is_found() {
        let announce = Ask::Announce { replica: 2, term: 2 };
        let old = Ask::step(0, release(0));
        // At the same time, either may come first.
        history(vec![(announce.clone(), 0, 3, DONE), (old.clone(), 1, 4, DONE)]).unwrap();
        let why = history(vec![(announce, 0, 1, DONE), (old, 2, 3, DONE)]).unwrap_err();
        assert!(why.contains("ReleaseSecret") && why.contains("not Stale(2)"), "{why}");
    }

    #[test]
    fn a_lost_write_is_found() {
        let signed = Ask::step(0, sign(1, 0));
        let without = look(|_| ());
        let with = look(|world| drop(world.answer(&signed)));
        history(vec![(signed.clone(), 0, 1, DONE), (Ask::Look { channel: 0 }, 2, 3, with.clone())]).unwrap();
        history(vec![(signed.clone(), 0, 1, DONE), (Ask::Look { channel: 0 }, 2, 3, without.clone())]).unwrap_err();
        // Without an answer, it may take effect late, but not be undone.
        let twice = |one: &Option<Answer>, other: &Option<Answer>| {
            let looks = [(2, 3, one.clone()), (4, 5, other.clone())];
            let looks = looks.into_iter().map(|(asked, at, state)| (Ask::Look { channel: 0 }, asked, at, state));
            history([(signed.clone(), 0, 1, None)].into_iter().chain(looks).collect())
        };
        twice(&without, &with).unwrap();
        twice(&without, &without).unwrap();
        twice(&with, &without).unwrap_err();
    }

    #[test]
    fn a_repeated_number_with_other_content_is_found() {
        let (one, other) = (Ask::step(0, sign(1, 0)), Ask::step(0, sign(1, 1)));
        history(vec![(one.clone(), 0, 2, DONE), (other.clone(), 1, 3, refused("commitment-repeat"))]).unwrap();
        history(vec![(one.clone(), 0, 2, refused("commitment-repeat")), (other.clone(), 1, 3, DONE)]).unwrap();
        history(vec![(one.clone(), 0, 2, DONE), (other.clone(), 1, 3, DONE)]).unwrap_err();
        // Nobody refuses without a reason.
        history(vec![(one, 0, 1, refused("commitment-repeat")), (other, 2, 3, DONE)]).unwrap_err();
    }

    #[test]
    fn signing_and_revoking_is_found() {
        let (signed, revoked) = (Ask::step(0, broadcast(0, 0)), Ask::step(0, release(0)));
        history(vec![(signed.clone(), 0, 2, DONE), (revoked.clone(), 1, 3, refused("revoke-signed"))]).unwrap();
        history(vec![(signed, 0, 2, DONE), (revoked, 1, 3, DONE)]).unwrap_err();
    }

    /// Many calls at once, some without an answer: the search must not try every order.
    #[test]
    fn long_histories_take_little_time() {
        let mut calls = vec![];
        for round in 0..60 {
            for n in 0..6 {
                let ask = if n == 0 { Ask::Pause(round % 2 == 0) } else { Ask::Look { channel: n } };
                let answer = match n {
                    0 if round % 5 == 0 => None,
                    0 => DONE,
                    _ => Some(Answer::State(Box::default())),
                };
                calls.push((ask, round * 10 + u64::from(n), round * 10 + 9, answer));
            }
        }
        history(calls).unwrap();
    }
}
