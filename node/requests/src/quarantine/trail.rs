//! Remembers whose work the leader is doing, so that it can name suspects when it crashes or hangs.
//!
//! This is global like the panic hook that reads it. A process leads at most once.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    future::poll_fn,
    pin::pin,
    sync::LazyLock,
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};

use super::Suspect;

/// An HTLC can wait three seconds after a takeover before LDK opens it.
const RECENT: Duration = Duration::from_secs(5);
/// The least size at which the map is pruned.
const FEW: usize = 1024;

/// For whom each thread is working, and since when.
static CURRENT: LazyLock<Mutex<HashMap<ThreadId, (Suspect, Instant)>>> = LazyLock::new(Mutex::default);

static LAST_SEEN: LazyLock<Mutex<HashMap<Suspect, Instant>>> = LazyLock::new(Mutex::default);

static ON_TRIAL: Mutex<Option<HashSet<Suspect>>> = Mutex::new(None);

/// Notes that the leader admits only this group of suspects, or everybody.
pub(super) fn set_on_trial(group: Option<HashSet<Suspect>>) {
    *ON_TRIAL.lock() = group;
}

pub(super) fn on_trial() -> Option<HashSet<Suspect>> {
    ON_TRIAL.lock().clone()
}

/// Does work for `suspect` on this thread.
pub fn blame<T>(suspect: Suspect, work: impl FnOnce() -> T) -> T {
    if suspect.has_later_effects() {
        let (mut seen, now) = (last_seen(), Instant::now());
        if seen.len() >= seen.capacity().max(FEW) {
            seen.retain(|_, at| now.duration_since(*at) < RECENT);
        }
        seen.insert(suspect.clone(), now);
    }
    let thread = thread::current().id();
    let outer = current().insert(thread, (suspect, Instant::now()));
    let result = work();
    match outer {
        Some(outer) => current().insert(thread, outer),
        None => current().remove(&thread),
    };
    result
}

/// [`blame`] for each poll of a future.
pub async fn blamed<F: Future>(suspect: Suspect, work: F) -> F::Output {
    let mut work = pin!(work);
    poll_fn(|context| blame(suspect.clone(), || work.as_mut().poll(context))).await
}

/// The one that this thread works for. If there is none, all that were recently active, the latest first.
pub(super) fn suspects() -> Vec<Suspect> {
    let own = current().get(&thread::current().id()).cloned();
    own.map_or_else(|| active_around(Instant::now()), |(suspect, _)| vec![suspect])
}

/// The suspects of a hang that began at `since`. Unfinished work comes first, beginning with the oldest, because the rest
/// may only be waiting for its locks. All that were recently active follow, so one can appear twice.
pub(super) fn suspects_of_hang(since: Instant, on_trial: Option<&HashSet<Suspect>>) -> Vec<Suspect> {
    let mut unfinished: Vec<_> = current().values().cloned().collect();
    // Background loops also run during the trials of others, and soon wait behind any hang. If they always counted, no
    // suspect would ever be alone.
    unfinished.retain(|(suspect, began)| {
        suspect.has_later_effects() || on_trial.map_or(*began <= since, |group| group.contains(suspect))
    });
    unfinished.sort_by_key(|(_, began)| *began);
    unfinished.into_iter().map(|(suspect, _)| suspect).chain(active_around(since)).collect()
}

/// All that were active shortly before `moment` or after it, the latest first.
fn active_around(moment: Instant) -> Vec<Suspect> {
    let mut recent: Vec<_> = last_seen().clone().into_iter().filter(|(_, at)| moment < *at + RECENT).collect();
    recent.sort_by_key(|(_, at)| Reverse(*at));
    recent.into_iter().map(|(suspect, _)| suspect).collect()
}

fn current() -> MutexGuard<'static, HashMap<ThreadId, (Suspect, Instant)>> {
    CURRENT.lock()
}

fn last_seen() -> MutexGuard<'static, HashMap<Suspect, Instant>> {
    LAST_SEEN.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p10_a_hang_names_the_oldest_unfinished_work_first_and_no_loop_that_only_waits_for_it() {
        fn beside<T: Send>(suspect: &Suspect, work: impl FnOnce() -> T + Send) -> T {
            thread::scope(|scope| scope.spawn(|| blame(suspect.clone(), work)).join().unwrap())
        }
        let [stuck, waiting] = ["stuck", "waiting"].map(|name| Suspect::Task(name.into()));
        let payment = Suspect::Payment([0xf3; 32]);
        let named = |on_trial: Option<&HashSet<_>>| {
            let mut named = beside(&stuck, || {
                let since = Instant::now();
                beside(&waiting, || beside(&payment, || suspects_of_hang(since, on_trial)))
            });
            named.retain(|suspect| [&stuck, &waiting, &payment].contains(&suspect));
            named.dedup();
            named
        };
        assert_eq!(named(None), [stuck.clone(), payment.clone()]);
        assert_eq!(named(Some(&HashSet::from([payment.clone()]))), std::slice::from_ref(&payment));
    }

    #[test]
    fn the_innermost_work_is_the_suspect_and_afterwards_the_latest_comes_first() {
        let [first, second] = [[0xf1; 32], [0xf2; 32]].map(Suspect::Payment);
        let task = Suspect::Task("test".into());
        blame(task.clone(), || {
            assert_eq!(blame(first.clone(), suspects), std::slice::from_ref(&first));
            assert_eq!(suspects(), std::slice::from_ref(&task));
        });
        std::thread::sleep(Duration::from_micros(1));
        blame(second.clone(), || ());
        let mut recent = suspects();
        recent.retain(|suspect| [&first, &second, &task].contains(&suspect));
        assert_eq!(recent, [second, first]);
    }
}
