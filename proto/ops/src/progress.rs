//! Notices work that hangs while the rest of its process lives on (P10).
//!
//! Each loop or job that payments depend on is a [`Duty`], and gives a sign of progress at least once a second. A
//! watchdog thread calls [`check`] four times a second. For example, two threads deadlock inside LDK, and the commit loop
//! waits behind them. Five seconds later, `check` reports a [`Hang`]. It does the same if the loop awaits something that
//! never comes.
//!
//! A new process mends neither an outage nor a slow machine, so these are no hangs (P7):
//!
//! - A task waits [`patiently`] for work, or for another part.
//! - A thread waits for another part ([`waiting`], [`excuse`]) or for a disk. Any other may be waiting for its locks.
//! - The whole process stands still. The watchdog counts its own checks, not the time.
//! - A thread computes, or waits for a processor. That looks like an endless loop, so it may last only a minute.
//!
//! Work that only goes on beside a deadlock delays its report to ten seconds. `holders` tells the two kinds of work apart.
//!
//! The duties are global, because any thread of a process can block any other.

mod duties;
mod holders;
mod threads;
mod workers;

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        LazyLock,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;

use self::duties::{Duties, Kind};
pub use self::{
    duties::{CHECK_INTERVAL, Hang},
    workers::new_runtime,
};
use crate::tick;

/// How often an idle loop gives a sign of progress.
pub const BEAT_INTERVAL: Duration = Duration::from_millis(500);

static DUTIES: LazyLock<Mutex<Duties>> = LazyLock::new(Mutex::default);

tokio::task_local! {
    static CURRENT: Duty;
}

/// Work that must make progress until this value is dropped.
#[must_use]
pub struct Duty(u64);

impl Duty {
    /// Operators see `name` after the words "a hang in".
    pub fn begin(name: &'static str) -> Self {
        Self(duties().add(name, Kind::Work))
    }

    /// Gives a sign of progress.
    pub fn beat(&self) {
        duties().beat(self.0, None);
    }

    /// Gives a sign of progress for work that runs on the caller's thread.
    fn beat_here(&self) {
        duties().beat(self.0, threads::current());
    }
}

impl Drop for Duty {
    fn drop(&mut self) {
        duties().remove(self.0, threads::current());
    }
}

/// Runs `work` as a duty that must call [`beat`] at least once a second, except while it waits [`patiently`].
pub fn watched<F: Future>(name: &'static str, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Duty::begin(name), Box::pin(work))
}

/// Beats for the caller's duty while `wait` is pending, unless its thread blocks. The watchdog never ends such a wait, so a
/// call to another part needs a deadline of its own.
pub fn patiently<F: Future>(wait: F) -> impl Future<Output = F::Output> {
    // Boxed, because the result would otherwise have room for two copies of it.
    let mut wait = Box::pin(wait);
    async move {
        let mut timer = pin!(tick::next(BEAT_INTERVAL));
        let beating = poll_fn(|context| {
            beat();
            while timer.as_mut().poll(context).is_ready() {
                timer.set(tick::next(BEAT_INTERVAL));
            }
            wait.as_mut().poll(context)
        });
        beating.await
    }
}

/// Runs a blocking loop as a duty. The loop must call [`beat`] or [`recv`].
pub fn watched_blocking<T>(name: &'static str, work: impl FnOnce() -> T) -> T {
    CURRENT.sync_scope(Duty::begin(name), work)
}

/// Gives a sign of progress for the duty that the caller runs in, if there is one.
pub fn beat() {
    let _ = CURRENT.try_with(Duty::beat_here);
}

/// Waits for a message, and beats meanwhile. Returns `None` when all senders are gone.
pub fn recv<T>(messages: &Receiver<T>) -> Option<T> {
    loop {
        let received = messages.recv_timeout(BEAT_INTERVAL);
        beat();
        if !matches!(received, Err(RecvTimeoutError::Timeout)) {
            return received.ok();
        }
    }
}

/// Runs a call to another part, for which the caller's thread may block. That excuses the work that waits for its locks.
pub fn waiting<F: Future>(name: &'static str, call: F) -> impl Future<Output = F::Output> {
    let id = duties().add(name, Kind::Call { caller: threads::current() });
    CURRENT.scope(Duty(id), patiently(call))
}

/// Treats the pause between two attempts like a call to another part.
pub fn excuse(pause: Duration) {
    duties().excuse_until(Instant::now() + pause);
}

/// Sets whether the process is loading its state. Meanwhile it may compute for any time, or a large node could never start.
pub fn set_loading(is_loading: bool) {
    duties().is_loading = is_loading;
}

/// Makes a duty of each worker of a multi-threaded runtime. It hangs if one task keeps the worker, or if no timer fires.
pub fn watch_runtime(name: &'static str, runtime: &Handle) {
    let metrics = runtime.metrics();
    let mut workers: Vec<_> = (0..metrics.num_workers()).map(|_| (Duty::begin(name), None)).collect();
    // Of several workers, any may run the task below.
    let beat = if workers.len() == 1 { Duty::beat_here } else { Duty::beat };
    let id = runtime.id();
    runtime.spawn(async move {
        loop {
            for (index, (duty, seen)) in workers.iter_mut().enumerate() {
                let switches = metrics.worker_park_unpark_count(index);
                let is_parked = switches % 2 == 1;
                let now = (switches, metrics.worker_total_busy_duration(index));
                if seen.replace(now) != Some(now) || is_parked {
                    match workers::thread(id, index) {
                        Some(thread) => duties().beat_between_jobs(duty.0, thread),
                        None => beat(duty),
                    }
                }
            }
            tick::next(BEAT_INTERVAL).await;
        }
    });
}

/// Returns the pause before the next [`check`], which is [`CHECK_INTERVAL`] unless the last one was late. Checks fall halfway
/// between two [ticks](tick). At a tick, they would find threads running even in a process that hangs.
pub fn pause_before_check() -> Duration {
    let now = tokio::time::Instant::now();
    tick::after(now, CHECK_INTERVAL) - now + CHECK_INTERVAL / 2
}

/// Judges all duties. One thread calls this, and sleeps for [`pause_before_check`] between two calls.
pub fn check() -> Option<Hang> {
    // Without the lock, because threads that wait for it would look asleep.
    let threads = is_late().then(threads::others).flatten();
    let mut duties = duties();
    duties.check(threads, Instant::now());
    duties.hang()
}

/// The hang that the checks have found, unless it has ended since.
pub fn hang() -> Option<Hang> {
    duties().hang()
}

/// Whether a duty has missed its sign of progress, so that a hang may have begun.
pub fn is_late() -> bool {
    duties().is_late()
}

fn duties() -> MutexGuard<'static, Duties> {
    DUTIES.lock()
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::{sync::oneshot, time::sleep};

    use super::{
        threads::{Activity, Thread},
        *,
    };

    async fn hang_within(checks: u32) -> Option<&'static str> {
        for _ in 0..checks {
            sleep(CHECK_INTERVAL).await;
            let asleep = Thread { activity: Activity::Asleep, sleeps: None };
            duties().check(Some([(1, asleep)].into()), Instant::now());
            if let Some(hang) = hang() {
                return Some(hang.name);
            }
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn p7_p10_a_task_that_awaits_for_ever_hangs_unless_it_waits_for_another_part() {
        let (answer, answered) = oneshot::channel::<()>();
        tokio::spawn(watched("the loop", async {
            patiently(answered).await.unwrap();
            pending::<()>().await;
        }));
        assert_eq!(hang_within(4 * 600).await, None);
        answer.send(()).unwrap();
        assert_eq!(hang_within(4 * 6).await, Some("the loop"));
    }
}
