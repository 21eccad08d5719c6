//! Process hardening, signals and service manager notifications for long-running programs.

use std::{io, thread};

use rustix::{
    process::{DumpableBehavior, Resource, Rlimit, getrlimit, set_dumpable_behavior, setrlimit},
    thread::set_no_new_privs,
};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::progress::{self, Hang};

/// Keeps the process's memory out of core dumps, and from other processes of the same user. Also stops any child process
/// from gaining privileges. Call it before any thread starts.
pub fn harden() -> rustix::io::Result<()> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;
    set_no_new_privs(true)
}

/// Raises the limit on open files, which is often only 1024, as far as the service manager allows.
pub fn allow_many_connections() {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the program works with the lower limit, and logs when it reaches it.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// Starts the thread that checks the [`progress`] of this process, including that of the caller's runtime. It feeds
/// systemd's watchdog. When a hang begins, it calls `on_hang`, and then asks systemd for a restart.
pub fn start_watchdog(on_hang: fn(Hang)) -> io::Result<()> {
    progress::watch_runtime("the main runtime", &tokio::runtime::Handle::current());
    let is_supervised = sd_notify::watchdog_enabled().is_some();
    let watch = move || {
        let mut was_hung = false;
        for check in 0..=u64::MAX {
            thread::sleep(progress::pause_before_check());
            let hang = progress::check();
            if let Some(hang) = hang
                && !was_hung
            {
                tracing::error!("{hang}: this process needs a restart; please report it as a bug");
                on_hang(hang);
            }
            // One check after the log line, so that it is written first.
            if is_supervised && hang.is_some() && was_hung {
                report(NotifyState::WatchdogTrigger);
            } else if is_supervised && hang.is_none() && check.is_multiple_of(4) {
                report(NotifyState::Watchdog);
            }
            was_hung = hang.is_some();
        }
    };
    thread::Builder::new().name("watchdog".into()).spawn(watch).map(drop)
}

pub fn report_ready() {
    report(NotifyState::Ready);
}

pub fn report_stopping() {
    report(NotifyState::Stopping);
}

/// The program keeps running if this fails.
fn report(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// The signals that ask a program to stop.
///
/// SIGHUP is ignored. Hooks send it after they have rotated logs or certificates, often on all machines at once, and
/// neither needs a restart.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    _hangup: Signal,
}

impl Signals {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            _hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for a signal, and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::{SignalKind, Signals, signal};

    #[tokio::test]
    async fn sighup_neither_kills_a_service_nor_asks_it_to_stop() {
        let mut signals = Signals::new().unwrap();
        let mut later = signal(SignalKind::user_defined1()).unwrap();
        for signal in [Signal::HUP, Signal::USR1] {
            kill_process(getpid(), signal).unwrap();
        }
        later.recv().await.unwrap();
        kill_process(getpid(), Signal::TERM).unwrap();
        assert_eq!(signals.next().await, "SIGTERM");
    }
}
