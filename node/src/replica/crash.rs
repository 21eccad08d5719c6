//! Ends a leader that has met a fault in the program, after it has told the next one whom it suspects.
//!
//! The thread with the fault waits meanwhile, and keeps its locks. So the other threads see it only as slow, and none of
//! them acts on its half-done step.

use std::{
    fmt, panic, process,
    sync::{Once, OnceLock, mpsc},
    thread,
    time::Duration,
};

use holdfast_ops::progress::Hang;
use holdfast_requests::quarantine::Crash;
use holdfast_store::postgres::{PgConfig, PgStore};

/// A takeover waits at most this long for the record.
const PATIENCE: Duration = Duration::from_secs(2);

/// The reporter of this process, once it has a term.
static REPORTER: OnceLock<CrashReporter> = OnceLock::new();

/// Ends a replica whose work hangs. A leader would otherwise keep its lock, and a standby could still win it (P10).
pub fn end_after_hang(hang: Hang) {
    if let Some(reporter) = REPORTER.get() {
        reporter.record(&Crash::of_hang(reporter.term, hang));
    }
    super::end(&hang)
}

#[derive(Clone)]
pub(super) struct CrashReporter {
    pub postgres: PgConfig,
    pub term: u64,
}

impl CrashReporter {
    /// From now on, a panic in any thread ends the process, and it is recorded, as is a hang.
    pub fn catch_panics(self) {
        REPORTER.get_or_init(|| self.clone());
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            print(info);
            self.record(&Crash::now(self.term, describe_panic(info)));
            holdfast_ops::log::flush();
            process::abort();
        }));
    }

    /// Operators see `cause` in the quarantine, and `why` only in the log.
    pub fn end(&self, cause: &str, why: &dyn fmt::Display) -> ! {
        self.record(&Crash::now(self.term, cause.to_owned()));
        super::end(why)
    }

    /// Only the first fault counts. Later ones wait for its record.
    fn record(&self, crash: &Crash) {
        static FIRST: Once = Once::new();
        FIRST.call_once(|| {
            let (Self { postgres, term }, (done, ended)) = (self.clone(), mpsc::channel());
            let (key, value) = crash.record();
            // With a runtime of its own, because the others may be stuck behind this thread.
            let write = move || {
                let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
                if let Err(error) = runtime.block_on(PgStore::leave_record(&postgres, term, &key, &value)) {
                    tracing::warn!(%error, "cannot record the crash for the next leader");
                }
                let _ = done.send(());
            };
            if thread::Builder::new().name("crash".into()).spawn(write).is_ok() {
                let _ = ended.recv_timeout(PATIENCE);
            }
        });
    }
}

/// Names the place of a panic, but not its message, which may quote a secret or a peer's text.
pub(super) fn describe_panic(info: &panic::PanicHookInfo<'_>) -> String {
    let place = info.location().map(|at| format!(" at {}:{}", short_path(at.file()), at.line()));
    format!("a panic{}", place.unwrap_or_default())
}

/// The path within a dependency's package, without the folders of the machine that built it.
fn short_path(path: &str) -> &str {
    let package = path.rfind("/src/").filter(|_| path.starts_with('/')).and_then(|src| path[..src].rfind('/'));
    package.map_or(path, |slash| &path[slash + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_begins_with_its_package() {
        assert_eq!(short_path("/a/src/b/lightning-0.2.9/src/ln/channel.rs"), "lightning-0.2.9/src/ln/channel.rs");
        assert_eq!(short_path("node/lightning/src/lib.rs"), "node/lightning/src/lib.rs");
    }
}
