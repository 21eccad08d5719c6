//! Counts the checks that each duty has missed, and decides when that is a hang. Does no IO.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use super::threads::Activity;

/// The time between two checks.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A duty is late after this many checks without progress: one second.
const LATE: u32 = 4;
/// A late duty hangs if all threads were asleep in this many of the last 32 checks: four more seconds. A single check
/// proves little, because one thread may wake another while the watchdog reads their states.
const ASLEEP: u32 = 16;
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
    pub is_loading: bool,
}

impl Duties {
    pub fn add(&mut self, name: &'static str, kind: Kind) -> u64 {
        self.last_id += 1;
        self.entries.insert(self.last_id, Entry::new(name, kind));
        self.last_id
    }

    pub fn beat(&mut self, id: u64) {
        self.entries.entry(id).and_modify(|entry| *entry = Entry::new(entry.name, entry.kind));
    }

    pub fn remove(&mut self, id: u64) {
        self.entries.remove(&id);
    }

    pub fn excuse_until(&mut self, end: Instant) {
        self.excused_until = self.excused_until.max(Some(end));
    }

    /// Counts one check. The `activity` of the threads is needed only while a duty is late.
    pub fn check(&mut self, activity: Option<Activity>, now: Instant) {
        let is_calling = self.excused_until.is_some_and(|end| now < end)
            || self.entries.values().any(|entry| entry.kind == Kind::Call);
        for entry in self.entries.values_mut() {
            entry.asleep <<= 1;
            if is_calling && entry.kind == Kind::Work {
                continue;
            }
            if entry.missed < LATE {
                entry.missed += 1;
            } else if activity != Some(Activity::WaitsForDisk) {
                entry.asleep |= u32::from(activity == Some(Activity::Asleep));
                entry.missed = entry.missed.saturating_add(u32::from(!self.is_loading));
            }
        }
    }

    pub fn is_late(&self) -> bool {
        self.entries.values().any(|entry| entry.missed >= LATE)
    }

    pub fn hang(&self) -> Option<Hang> {
        let hung = self.entries.values().filter(|entry| entry.asleep.count_ones() >= ASLEEP || entry.missed >= ENDLESS);
        hung.map(|entry| Hang { name: entry.name, since: entry.since }).min_by_key(|hang| hang.since)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Work,
    /// A call to another part, which excuses all work.
    Call,
}

struct Entry {
    name: &'static str,
    kind: Kind,
    since: Instant,
    /// How many checks without an excuse have passed since the last progress.
    missed: u32,
    /// One bit for each of the latest checks. It is set if all threads were asleep without an excuse.
    asleep: u32,
}

impl Entry {
    fn new(name: &'static str, kind: Kind) -> Self {
        Self { name, kind, since: Instant::now(), missed: 0, asleep: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::{Activity::*, *};

    /// Checks for an hour, with `step` before each check. Returns the first hang, and after how many seconds it came.
    fn first_hang(mut step: impl FnMut(&mut Duties, u32) -> Activity) -> Option<(&'static str, u64)> {
        let mut duties = Duties::default();
        duties.add("the loop", Kind::Work);
        let began = Instant::now();
        (1..=4 * 3600).find_map(|check| {
            let activity = step(&mut duties, check);
            let passed = CHECK_INTERVAL * check;
            duties.check(duties.is_late().then_some(activity), began + passed);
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
    fn p7_a_slow_machine_a_stalled_disk_and_a_long_start_are_no_hangs() {
        let mostly_running = |check: u32| if check.is_multiple_of(3) { Asleep } else { Runnable };
        let slow = first_hang(|duties, check| {
            if check.is_multiple_of(200) {
                duties.beat(1);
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
                    1 => assert_eq!(duties.add("the call", Kind::Call), 2),
                    2..=2401 => duties.beat(2),
                    _ => then(duties),
                }
                Asleep
            })
        };
        assert_eq!(after_ten_minutes(|duties| duties.beat(2)), None);
        assert_eq!(after_ten_minutes(|duties| duties.remove(2)), Some(("the loop", 605)));
        assert_eq!(after_ten_minutes(|_| ()), Some(("the call", 605)));
    }
}
