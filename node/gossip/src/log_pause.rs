//! Spaces out a log line that anybody can cause with a message.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PAUSE: Duration = Duration::from_secs(10);

/// Remembers when a line was last logged.
#[derive(Default)]
pub struct LogPause(Mutex<Option<Instant>>);

impl LogPause {
    /// Whether to log the line now. If so, the next pause begins.
    pub fn is_due(&self) -> bool {
        let mut logged = self.0.lock();
        let is_due = logged.is_none_or(|at| at.elapsed() >= PAUSE);
        if is_due {
            *logged = Some(Instant::now());
        }
        is_due
    }
}
