//! Asks the kernel what the other threads of this process are doing.

use std::{fs, io};

/// What a thread is doing. A later variant is a better reason to wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Asleep,
    /// It computes, or waits for a processor.
    Runnable,
    WaitsForDisk,
}

/// The best reason that any other thread gives to wait. If the kernel does not tell, one may be computing.
pub(super) fn activity() -> Activity {
    read().unwrap_or(Activity::Runnable)
}

fn read() -> io::Result<Activity> {
    let own = fs::read_link("/proc/thread-self")?;
    let mut found = Activity::Asleep;
    for thread in fs::read_dir("/proc/self/task")? {
        let folder = thread?.path();
        if folder.file_name() != own.file_name() {
            found = found.max(parse(&fs::read_to_string(folder.join("stat"))?));
        }
    }
    Ok(found)
}

/// The state follows the thread's name, which is in parentheses.
fn parse(stat: &str) -> Activity {
    // No work waits for the log's thread, so a log file on a stalled disk excuses no hang.
    if stat.contains(" (log) ") {
        return Activity::Asleep;
    }
    match stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()) {
        Some('R') => Activity::Runnable,
        Some('D') => Activity::WaitsForDisk,
        _ => Activity::Asleep,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_read_after_any_name() {
        assert_eq!(parse(&fs::read_to_string("/proc/thread-self/stat").unwrap()), Activity::Runnable);
        assert_eq!(parse("7 (a) R b) S 1 7"), Activity::Asleep);
        assert_eq!(parse("7 (guard-writer) D 1 7"), Activity::WaitsForDisk);
    }

    #[test]
    fn p10_a_log_on_a_stalled_disk_excuses_no_hang() {
        assert_eq!(parse("7 (log) D 1 7"), Activity::Asleep);
    }
}
