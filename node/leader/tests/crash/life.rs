//! The runtime of one life of our node. Its tasks run and its time passes only when the harness says so.

use std::{
    pin::{Pin, pin},
    sync::{Arc, mpsc},
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use tokio::{
    runtime::{Builder, EnterGuard, Handle, Runtime},
    sync::Notify,
    time::{advance, sleep},
};

const PATIENCE: Duration = Duration::from_secs(120);

/// While it exists, it is the current runtime of its thread. Dropping it ends all tasks, as a crash does.
pub struct Life {
    _entered: EnterGuard<'static>,
    /// Keeps a blocking task alive. Without one, Tokio skips ahead to the next timer whenever it is idle.
    _busy: mpsc::Sender<()>,
    runtime: Runtime,
    real_time: Handle,
}

#[derive(Default)]
struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Life {
    pub fn begin(real_time: &Handle) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        // Tokio takes a key for hash maps when a thread first waits. That moment must not depend on the machine.
        runtime.block_on(async {});
        let (busy, ended) = mpsc::channel::<()>();
        runtime.spawn_blocking(move || ended.recv());
        let entered = Box::leak(Box::new(runtime.handle().clone())).enter();
        Self { _entered: entered, _busy: busy, runtime, real_time: real_time.clone() }
    }

    /// Runs `work` and the tasks until `work` is done. It is polled outside the runtime, where it may block.
    pub fn finish<T>(&self, work: impl Future<Output = T>) -> T {
        let (woken, mut work) = (Arc::<Woken>::default(), pin!(work));
        let waker = Waker::from(woken.clone());
        let mut late = self.real_time.spawn(async { sleep(PATIENCE).await });
        loop {
            if let Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
                late.abort();
                return result;
            }
            self.runtime.block_on(async {
                tokio::select! {
                    biased;
                    () = woken.0.notified() => {}
                    _ = &mut late => panic!("our node waits for something that does not come"),
                }
            });
        }
    }

    pub fn pass(&self, time: Duration) {
        self.runtime.block_on(advance(time));
    }
}

/// Runs `work` until it has to wait, and returns whether it is done.
pub fn step(work: Pin<&mut impl Future<Output = ()>>) -> bool {
    work.poll(&mut Context::from_waker(Waker::noop())).is_ready()
}
