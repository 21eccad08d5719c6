//! Forwards LDK's log to `tracing`.

use std::{
    cell::Cell,
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    sync::LazyLock,
    time::{Duration, Instant},
};

use lightning::util::logger::{Level, Logger, Record};
use parking_lot::Mutex;

/// Forwards LDK's records to `tracing`, under the target `ldk`. LDK logs several info lines for each payment, so these
/// become debug output: the node itself logs what operators need. LDK also repeats some warnings, for example with
/// every block while a claim waits. The same line is logged at most once every [`AGAIN`].
#[derive(Default)]
pub struct TracingLogger;

/// Shared by the whole process, like its log.
static SAID: LazyLock<Mutex<Said>> = LazyLock::new(Mutex::default);

/// How long a repeated line is suppressed.
const AGAIN: Duration = Duration::from_secs(30 * 60);
/// How many lines are remembered. The oldest are forgotten first, and may then be logged again too early.
const REMEMBERED: usize = 512;

impl Logger for TracingLogger {
    fn log(&self, record: Record) {
        // Few of the lines are logged, so these are made on demand.
        let channel = || record.channel_id.map(|id| id.to_string());
        let peer = || record.peer_id.map(|id| id.to_string());
        macro_rules! emit {
            ($level:ident, $repeats:expr) => {
                tracing::event!(
                    target: "ldk",
                    tracing::Level::$level,
                    module = record.module_path,
                    channel = channel(),
                    peer = peer(),
                    repeats = $repeats,
                    "{}",
                    record.args
                )
            };
        }
        let level = match record.level {
            Level::Error if is_harmless(&record.args.to_string()) => Level::Debug,
            level => level,
        };
        if !matches!(level, Level::Warn | Level::Error) {
            match level {
                Level::Gossip | Level::Trace => emit!(TRACE, None::<u64>),
                _ => emit!(DEBUG, None::<u64>),
            }
            return;
        }
        let text = record.args.to_string();
        // LDK indents the lines that continue an error.
        if level == Level::Error && !text.starts_with(' ') {
            let about = channel().map(|channel| format!("channel {channel}: ")).unwrap_or_default();
            LAST_ERROR.set(Some(about + &text));
        }
        let line = (record.module_path, record.line, channel(), peer(), text);
        let say = SAID.lock().again(&line, Instant::now());
        match (say, level) {
            (None, _) => emit!(DEBUG, None::<u64>),
            (Some(repeats), Level::Error) => emit!(ERROR, repeats),
            (Some(repeats), _) => emit!(WARN, repeats),
        }
    }
}

thread_local! {
    static LAST_ERROR: Cell<Option<String>> = const { Cell::new(None) };
}

/// The newest error that LDK has logged on this thread since the last call. Some of its results say less than its log.
pub fn take_last_error() -> Option<String> {
    LAST_ERROR.take()
}

/// Prefixes of LDK's errors that need no action from an operator.
const HARMLESS: [&str; 6] = [
    // The node decides whether a payment goes on, and logs its end.
    "Failed to find route for payment ",
    "Failed to find a route on retry",
    "Failed to find first-hop ",
    "Failed to send along path ",
    // LDK ignored a peer's message, and told the peer if it can do something about it. The channel continues.
    "Got non-closing error: ",
    // We refused a peer's channel. The node itself logs that, with the reason.
    "Force-closing inbound channel request ",
];
/// LDK's reason for a cooperative close.
const BY_BOTH: &str = "Coop Closed";

/// Whether operators can ignore this error of LDK.
pub fn is_harmless(error: &str) -> bool {
    // Compares the whole reason, because a peer chooses the text of a force-close.
    let reason = error.split_once(": ").map(|(_, reason)| reason);
    reason == Some(BY_BOTH) || HARMLESS.iter().any(|beginning| error.starts_with(beginning))
}

/// Recent lines, by hash.
#[derive(Default)]
struct Said {
    hasher: RandomState,
    lines: HashMap<u64, (Instant, u64)>,
}

impl Said {
    /// Returns `None` if `line` was logged recently. Otherwise it should be logged now, with the number of suppressed
    /// repetitions, if any.
    fn again(&mut self, line: &impl std::hash::Hash, now: Instant) -> Option<Option<u64>> {
        let hash = self.hasher.hash_one(line);
        if let Some((at, repeats)) = self.lines.get_mut(&hash) {
            if now.duration_since(*at) < AGAIN {
                *repeats += 1;
                return None;
            }
            *at = now;
            let left_out = std::mem::take(repeats);
            return Some((left_out > 0).then_some(left_out));
        }
        if self.lines.len() >= REMEMBERED {
            let oldest = self.lines.iter().min_by_key(|(_, (at, _))| *at).map(|(hash, _)| *hash);
            oldest.map(|oldest| self.lines.remove(&oldest));
        }
        self.lines.insert(hash, (now, 0));
        Some(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_line_is_logged_at_intervals() {
        let (mut said, now) = (Said::default(), Instant::now());
        assert_eq!(said.again(&"no fee left", now), Some(None));
        for block in 1..5 {
            assert_eq!(said.again(&"no fee left", now + Duration::from_secs(block)), None);
        }
        assert_eq!(said.again(&"another", now), Some(None), "other lines are not suppressed");
        assert_eq!(said.again(&"no fee left", now + AGAIN), Some(Some(4)));
        assert_eq!(said.again(&"no fee left", now + AGAIN * 2), Some(None));
    }

    #[test]
    fn only_the_newest_lines_are_remembered() {
        let (mut said, start) = (Said::default(), Instant::now());
        let at = |line: usize| start + Duration::from_millis(line as u64);
        for line in 0..2 * REMEMBERED {
            assert_eq!(said.again(&line, at(line)), Some(None));
        }
        assert_eq!(said.lines.len(), REMEMBERED);
        assert_eq!(said.again(&REMEMBERED, at(2 * REMEMBERED)), None);
        assert_eq!(said.again(&0, at(2 * REMEMBERED)), Some(None));
    }
}
