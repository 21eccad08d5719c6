//! Fetches answers of the signer before LDK needs them.
//!
//! LDK makes one call after another, and each takes a round trip to the signer. Two kinds are known earlier, so we
//! fetch many at once: the shared secrets of onions, when their HTLCs arrive, and the signatures of channel policies,
//! which leave together.

use std::{
    collections::{HashMap, VecDeque},
    hash::Hash,
    sync::Arc,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::session::off_the_workers;

/// The HTLCs of two full channels.
const CAPACITY: usize = 2 * 483;
/// How many to fetch at once. The signer limits the calls of one replica, and other signatures must not wait because a
/// peer sends many HTLCs.
const ASKED: usize = 64;

/// Answers by request.
pub(crate) struct Ahead<K, V> {
    state: Mutex<State<K, V>>,
    arrived: Condvar,
}

struct State<K, V> {
    slots: HashMap<K, Slot<V>>,
    oldest_first: VecDeque<K>,
    /// The number of slots that wait for an answer.
    asked: usize,
}

enum Slot<V> {
    Asked,
    Here(V),
}

impl<K, V> Default for Ahead<K, V> {
    fn default() -> Self {
        let state = State { slots: HashMap::new(), oldest_first: VecDeque::new(), asked: 0 };
        Self { state: Mutex::new(state), arrived: Condvar::new() }
    }
}

impl<K: Copy + Eq + Hash, V: Clone> Ahead<K, V> {
    /// Reserves a slot for an answer. Returns `None` if there is one already, or if too many wait. The caller that gets
    /// a promise makes the call.
    pub(crate) fn promise(self: &Arc<Self>, key: K) -> Option<Promise<K, V>> {
        let mut state = self.lock();
        if state.slots.contains_key(&key) || state.asked >= ASKED || !state.make_room() {
            return None;
        }
        state.asked += 1;
        state.slots.insert(key, Slot::Asked);
        state.oldest_first.push_back(key);
        Some(Promise { ahead: self.clone(), key: Some(key) })
    }

    /// Fills a reserved slot. Without an answer, this removes the slot, and LDK's call asks the signer.
    fn answer(&self, key: K, answer: Option<V>) {
        let mut state = self.lock();
        // Waiting slots are never evicted, so each answer finds its slot.
        state.asked = state.asked.saturating_sub(1);
        match answer {
            Some(answer) => {
                if let Some(slot) = state.slots.get_mut(&key) {
                    *slot = Slot::Here(answer);
                }
            }
            None => state.forget(&key),
        }
        self.arrived.notify_all();
    }

    /// Returns the answer if it was requested, and waits for it if needed. Keeps it, because LDK peels some onions
    /// twice.
    pub(crate) fn get(&self, key: &K) -> Option<V> {
        match self.lock().slots.get(key)? {
            Slot::Here(answer) => return Some(answer.clone()),
            Slot::Asked => {}
        }
        off_the_workers(|| {
            let mut state = self.lock();
            loop {
                match state.slots.get(key)? {
                    Slot::Here(answer) => return Some(answer.clone()),
                    Slot::Asked => self.arrived.wait(&mut state),
                }
            }
        })
    }

    /// Whether the answer is here, or comes within `patience`.
    pub(crate) fn arrives(&self, key: &K, patience: Duration) -> bool {
        let is_asked = |state: &mut State<K, V>| matches!(state.slots.get(key), Some(Slot::Asked));
        let mut state = self.lock();
        self.arrived.wait_while_for(&mut state, is_asked, patience);
        matches!(state.slots.get(key), Some(Slot::Here(_)))
    }

    fn lock(&self) -> MutexGuard<'_, State<K, V>> {
        self.state.lock()
    }
}

impl<K: Copy + Eq + Hash, V> State<K, V> {
    fn make_room(&mut self) -> bool {
        if self.slots.len() < CAPACITY {
            return true;
        }
        let here = |key: &K| matches!(self.slots.get(key), Some(Slot::Here(_)));
        match self.oldest_first.iter().copied().find(here) {
            Some(oldest) => {
                self.forget(&oldest);
                true
            }
            None => false,
        }
    }

    fn forget(&mut self, key: &K) {
        self.slots.remove(key);
        self.oldest_first.retain(|other| other != key);
    }
}

/// A reserved slot. Dropping it frees the slot, so that nobody waits for a task that died.
pub(crate) struct Promise<K: Copy + Eq + Hash, V: Clone> {
    ahead: Arc<Ahead<K, V>>,
    key: Option<K>,
}

impl<K: Copy + Eq + Hash, V: Clone> Promise<K, V> {
    pub(crate) fn keep(mut self, answer: Option<V>) {
        if let Some(key) = self.key.take() {
            self.ahead.answer(key, answer);
        }
    }
}

impl<K: Copy + Eq + Hash, V: Clone> Drop for Promise<K, V> {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            self.ahead.answer(key, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_answer_is_awaited() {
        let ahead = Arc::new(Ahead::default());
        assert!(ahead.get(&1).is_none(), "never requested");
        let promise = ahead.promise(1).unwrap();
        assert!(ahead.promise(1).is_none());
        assert!(!ahead.arrives(&1, Duration::ZERO));
        let waiting = std::thread::spawn({
            let ahead = ahead.clone();
            move || ahead.get(&1)
        });
        promise.keep(Some('a'));
        assert_eq!(waiting.join().unwrap(), Some('a'));
        assert!(ahead.arrives(&1, Duration::ZERO));
    }

    #[test]
    fn a_lost_answer_leaves_nobody_waiting() {
        let ahead = Arc::new(Ahead::<_, ()>::default());
        drop(ahead.promise(1).unwrap());
        assert!(ahead.get(&1).is_none());
    }

    #[test]
    fn the_oldest_answers_make_room() {
        let ahead = Arc::new(Ahead::default());
        let waiting = ahead.promise(usize::MAX).unwrap();
        for i in 0..CAPACITY - 1 {
            ahead.promise(i).unwrap().keep(Some(()));
        }
        let _newest = ahead.promise(CAPACITY).unwrap();
        assert!(ahead.get(&0).is_none() && ahead.get(&1).is_some());
        assert!(ahead.promise(usize::MAX).is_none(), "a slot that waits is not dropped");
        waiting.keep(None);
    }

    #[test]
    fn requests_in_progress_are_limited() {
        let ahead = Arc::new(Ahead::default());
        let mut waiting: Vec<_> = (0..ASKED).map(|i| ahead.promise(i).unwrap()).collect();
        assert!(ahead.promise(ASKED).is_none());
        waiting.remove(0).keep(Some(()));
        let _one = ahead.promise(ASKED).unwrap();
        assert!(ahead.promise(ASKED + 1).is_none());
        waiting.remove(0).keep(None);
        let _other = ahead.promise(ASKED + 1).unwrap();
        assert!(ahead.promise(ASKED + 2).is_none());
    }
}
