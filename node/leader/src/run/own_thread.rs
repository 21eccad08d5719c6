//! Gives a loop that mostly blocks a thread of its own. On a worker, each `block_in_place` wakes a second thread to take over.

use std::thread::{self, JoinHandle};

use holdfast_ops::progress;
use tokio::{runtime::Handle, sync::oneshot, task::block_in_place};

/// Runs `work` until it ends. Dropping this stops it at its next `await`, and waits for that. The watchdog
/// watches it, so its loop must call [`progress::beat`] each second, or wait [`progress::patiently`].
pub async fn on_own_thread(name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let (runtime, (mut running, ended)) = (Handle::current(), oneshot::channel());
    let until_dropped = async move {
        tokio::select! {
            biased;
            () = running.closed() => {}
            () = progress::watched(name, work) => {}
        }
    };
    match thread::Builder::new().name(name.into()).spawn(move || runtime.block_on(until_dropped)) {
        Ok(thread) => {
            let mut joined = Joined { ended, thread: Some(thread) };
            let _ = (&mut joined.ended).await;
        }
        Err(error) => tracing::error!(name, %error, "cannot start a thread"),
    }
}

struct Joined {
    ended: oneshot::Receiver<()>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Joined {
    fn drop(&mut self) {
        self.ended.close();
        // A panic has ended the process already.
        let _ = block_in_place(|| self.thread.take().map(JoinHandle::join));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::{sync::Notify, task::JoinSet};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_work_has_stopped_when_its_task_has() {
        let (began, mut tasks) = (Arc::new(Notify::new()), JoinSet::new());
        let held = began.clone();
        tasks.spawn(on_own_thread("test", async move {
            block_in_place(|| held.notify_one());
            std::future::pending::<()>().await;
        }));
        began.notified().await;
        tasks.shutdown().await;
        assert_eq!(Arc::strong_count(&began), 1);
    }
}
