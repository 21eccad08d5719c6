//! Counts the checks that each duty has missed, and decides when that is a hang. Does no IO.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::{Duration, Instant},
};

use super::{
    holders::Holders,
    threads::{Activity, ThreadId, Threads},
};

/// The time between two checks.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A duty is late after this many checks without progress: one second.
const LATE: u32 = 4;
/// A late duty hangs if all threads were asleep in this many of the last 32 checks: four more seconds. A single check
/// proves little, because one thread may wake another while the watchdog reads their states.
const ASLEEP: u32 = 16;
/// In a busy process, the threads are seldom all asleep. There, a late duty hangs if its own thread has not woken for this many
/// checks, which makes ten seconds in all, and [`ASLEEP`] of the last [`RECENT`] have found no work that it may be waiting for.
const UNWOKEN: u32 = 35;
const RECENT: u32 = 24;
/// After this many checks, a duty hangs even though threads are running: one minute.
const ENDLESS: u32 = 240;

/// Work that makes no progress, although it waits for no other part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hang {
    /// The duty that stopped first. Others may only be waiting for it.
    pub name: &'static str,
    /// The time of that duty's last progress.
    pub since: Instant,
}

impl fmt::Display for Hang {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a hang in {}", self.name)
    }
}

#[derive(Default)]
pub(super) struct Duties {
    entries: BTreeMap<u64, Entry>,
    last_id: u64,
    excused_until: Option<Instant>,
    /// The threads at the last check, if a duty was late.
    seen: Threads,
    holders: Holders,
    /// One bit for each of the latest checks. It is set if no thread did work that a late duty may be waiting for.
    unexplained: u32,
    pub is_loading: bool,
}

impl Duties {
    pub fn add(&mut self, name: &'static str, kind: Kind) -> u64 {
        self.last_id += 1;
        self.entries.insert(
            self.last_id,
            Entry { name, kind, age: 0, since: Instant::now(), thread: None, delay: Delay::default() },
        );
        self.last_id
    }

    /// Notes progress. The duty continues on `thread`, if that is known.
    pub fn beat(&mut self, id: u64, thread: Option<ThreadId>) {
        if let Some(entry) = self.entries.get_mut(&id) {
            *entry = Entry { since: Instant::now(), thread, delay: Delay::default(), ..*entry };
        }
    }

    /// Notes that the worker on `thread` has returned from a task, and so has released its locks.
    pub fn beat_between_jobs(&mut self, id: u64, thread: ThreadId) {
        self.beat(id, Some(thread));
        self.holders.finish_job(thread);
    }

    /// Notes that a duty has ended on `thread`.
    pub fn remove(&mut self, id: u64, thread: Option<ThreadId>) {
        if let (Some(Entry { kind: Kind::Work, .. }), Some(thread)) = (self.entries.remove(&id), thread) {
            self.holders.finish_job(thread);
        }
    }

    pub fn excuse_until(&mut self, end: Instant) {
        self.excused_until = self.excused_until.max(Some(end));
    }

    /// Counts one check. The `threads` are needed only while a duty is late.
    pub fn check(&mut self, threads: Option<Threads>, now: Instant) {
        let threads = threads.unwrap_or_default();
        let activity = threads.values().map(|thread| thread.activity).max();
        let is_retrying = self.excused_until.is_some_and(|end| now < end);
        let is_calling = is_retrying || self.entries.values().any(|entry| entry.kind != Kind::Work);
        let is_outage = is_retrying || self.live_calls().any(|call| call.age >= LATE);
        if is_outage || self.is_loading || threads.is_empty() {
            self.seen.clear();
            self.holders = Holders::default();
        }
        self.look_for_cause(threads);
        for Entry { kind, age, delay, .. } in self.entries.values_mut() {
            *age = age.saturating_add(1);
            delay.checks = delay.checks.saturating_add(1);
            delay.asleep <<= 1;
            if is_calling && *kind == Kind::Work {
                continue;
            }
            if delay.missed < LATE {
                delay.missed += 1;
            } else if activity != Some(Activity::WaitsForDisk) {
                delay.asleep |= u32::from(activity == Some(Activity::Asleep));
                delay.missed = delay.missed.saturating_add(u32::from(!self.is_loading));
            }
        }
    }

    pub fn is_late(&self) -> bool {
        self.entries.values().any(Entry::is_late)
    }

    pub fn hang(&self) -> Option<Hang> {
        let lacks_cause = (self.unexplained % (1 << RECENT)).count_ones() >= ASLEEP;
        let hung = self.entries.values().filter(|Entry { delay, .. }| {
            delay.asleep.count_ones() >= ASLEEP || (delay.unwoken >= UNWOKEN && lacks_cause) || delay.missed >= ENDLESS
        });
        hung.map(|entry| Hang { name: entry.name, since: entry.since }).min_by_key(|hang| hang.since)
    }

    /// Notes whether any thread does work that the late duties may be waiting for.
    fn look_for_cause(&mut self, threads: Threads) {
        let awake = threads.iter().filter(|(_, thread)| thread.activity != Activity::Asleep);
        let callers = self.live_calls().filter_map(|call| match call.kind {
            Kind::Call { caller } => caller,
            Kind::Work => None,
        });
        let busy: BTreeSet<_> = awake.map(|(id, _)| *id).chain(callers).collect();
        let mut has_cause = self.holders.check(&busy);
        for entry in self.entries.values_mut().filter(|entry| entry.is_late()) {
            let Some(id) = entry.thread else { continue };
            let is_unchanged =
                threads.get(&id).is_some_and(|now| now.sleeps.is_some() && self.seen.get(&id) == Some(now));
            if is_unchanged && !busy.contains(&id) {
                entry.delay.unwoken = entry.delay.unwoken.saturating_add(1);
            } else {
                // This duty is only slow, and the others may be waiting for it.
                entry.delay.unwoken = 0;
                has_cause = true;
            }
        }
        self.unexplained = (self.unexplained << 1) | u32::from(!has_cause);
        self.seen = threads;
    }

    /// The calls that wait for another part, and not for a thread of this process.
    fn live_calls(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().filter(|entry| entry.kind != Kind::Work && !entry.is_late())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Work,
    /// A call to another part. Any work may be waiting for the locks of its `caller`.
    Call {
        caller: Option<ThreadId>,
    },
}

struct Entry {
    name: &'static str,
    kind: Kind,
    /// How many checks have passed since the duty began.
    age: u32,
    since: Instant,
    thread: Option<ThreadId>,
    delay: Delay,
}

impl Entry {
    fn is_late(&self) -> bool {
        self.delay.checks >= LATE
    }
}

/// What the checks have seen since a duty's last progress.
#[derive(Default)]
struct Delay {
    checks: u32,
    /// How many of the checks had no excuse.
    missed: u32,
    /// One bit for each of the latest checks. It is set if all threads were asleep without an excuse.
    asleep: u32,
    /// For how many checks in a row the duty's own thread has not run.
    unwoken: u32,
}

#[cfg(test)]
mod tests {
    use super::{super::threads::Thread, Activity::*, *};

    /// The thread of the loop.
    const OWN: ThreadId = 0;

    /// The loop's thread never wakes, and thread `id` has this `activity`.
    fn beside(id: ThreadId, activity: Activity) -> Threads {
        [(OWN, Asleep), (id, activity)].map(|(id, activity)| (id, Thread { activity, sleeps: Some(1) })).into()
    }

    fn first_hang(mut step: impl FnMut(&mut Duties, u32) -> Activity) -> Option<(&'static str, u64)> {
        first_hang_among(|duties, check| beside(1, step(duties, check)))
    }

    /// At each check, a new call is in flight. `caller` returns its thread.
    fn first_hang_beside_calls(caller: impl Fn(&mut Duties, u32) -> ThreadId) -> Option<(&'static str, u64)> {
        let mut call = 0;
        first_hang(|duties, check| {
            duties.remove(call, None);
            let caller = Some(caller(duties, check));
            call = duties.add("the call", Kind::Call { caller });
            Asleep
        })
    }

    /// Checks for an hour, with `step` before each check. Returns the first hang, and after how many seconds it came.
    fn first_hang_among(mut step: impl FnMut(&mut Duties, u32) -> Threads) -> Option<(&'static str, u64)> {
        let mut duties = Duties::default();
        let id = duties.add("the loop", Kind::Work);
        duties.beat(id, Some(OWN));
        let began = Instant::now();
        (1..=4 * 3600).find_map(|check| {
            let threads = step(&mut duties, check);
            let passed = CHECK_INTERVAL * check;
            duties.check(duties.is_late().then_some(threads), began + passed);
            duties.hang().map(|hang| (hang.name, passed.as_secs()))
        })
    }

    #[test]
    fn p10_a_blocked_loop_hangs_after_five_seconds_and_an_endless_one_after_a_minute() {
        assert_eq!(first_hang(|_, _| Asleep), Some(("the loop", 5)));
        assert_eq!(
            first_hang(|_, check| if check.is_multiple_of(4) { Runnable } else { Asleep }),
            Some(("the loop", 6))
        );
        assert_eq!(first_hang(|_, _| Runnable), Some(("the loop", 60)));
    }

    #[test]
    fn p10_timers_that_wait_for_a_loaded_processor_hide_no_deadlock() {
        for threads in [2, 5, 20] {
            assert_eq!(first_hang_among(|_, check| beside(1 + check % threads, Runnable)), Some(("the loop", 10)));
        }
    }

    #[test]
    fn p10_steady_calls_of_other_work_hide_no_deadlock() {
        assert_eq!(first_hang_beside_calls(|_, check| 1 + check % 3), Some(("the loop", 10)));
        let jobs_of_one_thread = first_hang_beside_calls(|duties, _| {
            let job = duties.add("a job", Kind::Work);
            duties.remove(job, Some(1));
            1
        });
        assert_eq!(jobs_of_one_thread, Some(("the loop", 10)));
    }

    #[test]
    fn p7_p10_a_busy_worker_excuses_a_blocked_one_only_while_it_stays_in_one_task() {
        let with_tasks_of = |checks: u32| {
            let mut worker = None;
            first_hang(|duties, check| {
                let id = *worker.get_or_insert_with(|| duties.add("the worker", Kind::Work));
                if check % checks == 1 {
                    duties.beat_between_jobs(id, 1);
                }
                Runnable
            })
        };
        assert_eq!(with_tasks_of(2), Some(("the loop", 10)));
        assert_eq!(with_tasks_of(200), Some(("the loop", 60)));
    }

    #[test]
    fn p7_many_calls_under_a_lock_are_no_hang() {
        assert_eq!(first_hang_beside_calls(|_, _| OWN), None);
        assert_eq!(first_hang_beside_calls(|_, _| 1), None);
        assert_eq!(first_hang_beside_calls(|_, check| (check / 2).clamp(1, 200)), None, "200 threads have a turn each");
        let retries = first_hang_beside_calls(|duties, check| {
            duties.excuse_until(Instant::now() + CHECK_INTERVAL * (check + 1));
            1 + check % 3
        });
        assert_eq!(retries, None);
    }

    #[test]
    fn p7_a_loop_that_contends_for_a_lock_has_a_minute_and_so_has_one_that_waits_for_it() {
        for slow in [OWN, 9] {
            let hang = first_hang_among(|duties, check| {
                if check == 1 {
                    let id = duties.add("the slow loop", Kind::Work);
                    duties.beat(id, Some(slow));
                }
                let mut threads = beside(1 + check % 3, Runnable);
                threads.insert(slow, Thread { activity: Asleep, sleeps: Some(check.into()) });
                threads
            });
            assert_eq!(hang, Some(("the loop", 60)));
        }
    }

    #[test]
    fn p7_a_slow_machine_a_stalled_disk_and_a_long_start_are_no_hangs() {
        let mostly_running = |check: u32| if check.is_multiple_of(3) { Asleep } else { Runnable };
        let slow = first_hang(|duties, check| {
            if check.is_multiple_of(200) {
                duties.beat(1, Some(OWN));
            }
            mostly_running(check)
        });
        let loading = first_hang(|duties, check| {
            duties.is_loading = true;
            mostly_running(check)
        });
        assert_eq!([slow, loading, first_hang(|_, _| WaitsForDisk)], [None; 3]);
    }

    #[test]
    fn p7_p10_a_call_excuses_all_work_until_it_ends_or_hangs_itself() {
        let after_ten_minutes = |then: fn(&mut Duties)| {
            first_hang(|duties, check| {
                match check {
                    1 => assert_eq!(duties.add("the call", Kind::Call { caller: Some(1) }), 2),
                    2..=2401 => duties.beat(2, None),
                    _ => then(duties),
                }
                Asleep
            })
        };
        assert_eq!(after_ten_minutes(|duties| duties.beat(2, None)), None);
        assert_eq!(after_ten_minutes(|duties| duties.remove(2, None)), Some(("the loop", 605)));
        assert_eq!(after_ten_minutes(|_| ()), Some(("the call", 605)));
    }
}
