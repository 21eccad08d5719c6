//! The result of the last self-test, and whether another is due.

use std::mem;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct Readiness {
    not_ready: Mutex<Option<String>>,
    doubted: Notify,
}

impl Readiness {
    pub(super) fn set(&self, result: Result<(), String>) {
        let result = result.err();
        let before = mem::replace(&mut *self.not_ready.lock(), result.clone());
        match (before, result) {
            (None, Some(why)) => tracing::error!(why, "not ready"),
            (Some(_), None) => tracing::info!("ready again"),
            _ => {}
        }
    }

    /// Why the last self-test failed, if it did.
    pub(super) fn not_ready(&self) -> Option<String> {
        self.not_ready.lock().clone()
    }

    /// A call failed, so the next self-test is due.
    pub(super) fn doubt(&self) {
        self.doubted.notify_one();
    }

    pub(super) async fn doubted(&self) {
        self.doubted.notified().await;
    }
}
