//! Limits the threads with which examinations read the node.
//!
//! While the node waits for a signer, such a thread waits for LDK's locks, even after its examination has given up. In a
//! long outage, they would take all of the runtime's threads, which the leader's heartbeat needs too (P10).

use tokio::{
    sync::Semaphore,
    task::{JoinError, spawn_blocking},
};

const MAX_THREADS: usize = 16;
static THREADS: Semaphore = Semaphore::const_new(MAX_THREADS);

/// Runs `read` on a thread that may block, as soon as one is free.
pub(super) async fn run<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    let permit = THREADS.acquire().await;
    spawn_blocking(move || {
        let _permit = permit;
        read()
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, RwLock},
        time::Duration,
    };

    use futures::FutureExt;
    use tokio::{runtime::Builder, time::timeout};

    use super::*;

    #[test]
    fn p10_abandoned_examinations_leave_threads_for_other_work() {
        let runtime = Builder::new_current_thread().enable_time().max_blocking_threads(32).build().unwrap();
        let _context = runtime.enter();
        let node = Arc::new(RwLock::new(()));
        let outage = node.write().unwrap();
        for _ in 0..100 {
            let node = Arc::clone(&node);
            assert!(run(move || node.read().is_ok()).now_or_never().is_none());
        }
        let patience = Duration::from_secs(10);
        runtime.block_on(timeout(patience, spawn_blocking(|| ()))).expect("no thread is left").unwrap();
        drop(outage);
        runtime.block_on(timeout(patience, run(|| ()))).expect("examinations do not resume").unwrap();
    }
}
