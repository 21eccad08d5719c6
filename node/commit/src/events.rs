//! Lets LDK pass its events to a handler that needs the commit mutex.

use lightning::events::{Event, EventHandler};

use super::queue::CommitLock;

/// Everything that an event changes, its rows for operators, and its removal from LDK's list are committed together. After
/// a crash before that commit, LDK repeats the event and nothing of its first handling is left, so a handler needs no
/// memory of its own.
pub trait LockedEventHandler {
    fn handle_event(&self, locked: &CommitLock<'_>, event: Event);

    /// The handler for LDK's `process_pending_events`.
    fn under(&self, locked: &CommitLock<'_>) -> impl EventHandler {
        move |event: Event| {
            self.handle_event(locked, event);
            Ok(())
        }
    }
}
