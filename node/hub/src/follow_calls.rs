//! Whether separate fronts reach this replica, even while it has no hub.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// A front repeats a call that has ended four times a second.
const RECENT: Duration = Duration::from_secs(2);

/// The `Follow` calls that wait for their first answer, and when the last one stopped waiting.
#[derive(Default)]
pub struct FollowCalls(Mutex<(usize, Option<Instant>)>);

impl FollowCalls {
    pub fn are_recent(&self) -> bool {
        let (waiting, last) = *self.state();
        waiting > 0 || last.is_some_and(|last| last.elapsed() < RECENT)
    }

    /// Counts a call until the result is dropped.
    pub(crate) fn wait(&self) -> Waiting<'_> {
        self.state().0 += 1;
        Waiting(self)
    }

    fn state(&self) -> MutexGuard<'_, (usize, Option<Instant>)> {
        self.0.lock()
    }
}

pub(crate) struct Waiting<'a>(&'a FollowCalls);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        *state = (state.0 - 1, Some(Instant::now()));
    }
}
