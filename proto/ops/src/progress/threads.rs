//! Asks the kernel what the other threads of this process are doing.

use std::{collections::BTreeMap, fs, path::Path};

/// The kernel's number for a thread.
pub(super) type ThreadId = u32;
pub(super) type Threads = BTreeMap<ThreadId, Thread>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Thread {
    pub activity: Activity,
    /// How often the thread has gone to sleep. Some sandboxes do not count that.
    pub sleeps: Option<u64>,
}

/// What a thread is doing. A later variant is a better reason to wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Asleep,
    /// It computes, or waits for a processor.
    Runnable,
    WaitsForDisk,
}

pub(super) fn current() -> Option<ThreadId> {
    thread_local! {
        static ID: Option<ThreadId> = fs::read_link("/proc/thread-self").ok().as_deref().and_then(id_of);
    }
    ID.with(|id| *id)
}

/// Returns all threads but the caller's, or `None` if the kernel does not tell.
pub(super) fn others() -> Option<Threads> {
    let mut threads = Threads::new();
    for entry in fs::read_dir("/proc/self/task").ok()? {
        let folder = entry.ok()?.path();
        match fs::read_to_string(folder.join("status")) {
            Ok(status) => threads.insert(id_of(&folder)?, parse(&status)),
            // The thread has just ended.
            Err(_) if !folder.exists() => continue,
            Err(_) => return None,
        };
    }
    threads.remove(&current()?);
    Some(threads)
}

fn id_of(folder: &Path) -> Option<ThreadId> {
    folder.file_name()?.to_str()?.parse().ok()
}

fn parse(status: &str) -> Thread {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
    let activity = match field("State:").chars().next() {
        // No work waits for the log's thread, so a log file on a stalled disk excuses no hang.
        _ if field("Name:") == "log" => Activity::Asleep,
        Some('R') => Activity::Runnable,
        Some('D') => Activity::WaitsForDisk,
        _ => Activity::Asleep,
    };
    Thread { activity, sleeps: field("voluntary_ctxt_switches:").parse().ok().filter(|sleeps| *sleeps > 0) }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use super::*;

    #[test]
    fn the_kernel_shows_that_a_thread_has_woken_between_two_looks() {
        assert_eq!(parse(&fs::read_to_string("/proc/thread-self/status").unwrap()).activity, Activity::Runnable);
        let (wake, woken) = mpsc::channel();
        let (answer, answered) = mpsc::channel();
        thread::spawn(move || woken.iter().try_for_each(|()| answer.send(current().unwrap())));
        let mut last = None;
        for _ in 0..2 {
            wake.send(()).unwrap();
            let id = answered.recv().unwrap();
            let mut looks = (0..100_000).filter_map(|_| others()).map(|threads| threads[&id]);
            last = looks.find(|seen| seen.activity == Activity::Asleep && seen.sleeps > last).unwrap().sleeps;
        }
    }

    #[test]
    fn p10_a_log_on_a_stalled_disk_excuses_no_hang() {
        let on_disk = |name: &str| parse(&format!("Name:\t{name}\nState:\tD (disk sleep)\n")).activity;
        assert_eq!(["log", "guard-writer"].map(on_disk), [Activity::Asleep, Activity::WaitsForDisk]);
    }
}
