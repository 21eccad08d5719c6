//! Keeps the signer running, and stops it for the commands that need that.

use std::{
    collections::VecDeque,
    convert::Infallible,
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    net::UnixDatagram,
    process::Child,
    sync::{Mutex, MutexGuard, Notify},
    time::{sleep, timeout},
};

use crate::programs::{Programs, each_line};

const PAUSE: Duration = Duration::from_secs(2);
/// The signer finishes its calls within ten seconds.
const TO_STOP: Duration = Duration::from_secs(15);
/// A ready signer reports each second. After this long without a report, it is frozen as a whole.
const MAX_SILENCE: Duration = Duration::from_secs(30);
const KEPT_LINES: usize = 1000;

pub struct Signer {
    programs: Programs,
    /// Where the signer reports that it is ready, alive or hung, as it would to systemd.
    reports: (UnixDatagram, PathBuf),
    /// Held while the signer runs, or must not.
    turn: Mutex<()>,
    stop: Notify,
    is_ready: AtomicBool,
    log: parking_lot::Mutex<VecDeque<String>>,
}

impl Signer {
    pub fn new(programs: Programs, scratch: &Path) -> io::Result<Self> {
        let path = scratch.join("notify");
        // An earlier run may have left it.
        let _ = fs::remove_file(&path);
        let (turn, stop, is_ready, log) = Default::default();
        Ok(Self { programs, reports: (UnixDatagram::bind(&path)?, path), turn, stop, is_ready, log })
    }

    /// Whether it runs, and has opened its keys.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Relaxed)
    }

    pub fn log(&self) -> Vec<String> {
        self.log.lock().iter().cloned().collect()
    }

    /// The signer does not run until the result is dropped.
    pub async fn stopped(&self) -> MutexGuard<'_, ()> {
        let turn = self.turn.lock();
        tokio::pin!(turn);
        loop {
            self.stop.notify_waiters();
            if let Ok(turn) = timeout(Duration::from_millis(100), &mut turn).await {
                return turn;
            }
        }
    }

    pub async fn keep_running(&self, may_sign: impl Fn() -> bool) -> Infallible {
        loop {
            let turn = self.turn.lock().await;
            let may_sign = may_sign();
            if may_sign && let Err(error) = self.run().await {
                self.note(format!("cannot start the signer: {error}"));
            }
            self.is_ready.store(false, Ordering::Relaxed);
            drop(turn);
            sleep(if may_sign { PAUSE } else { PAUSE / 10 }).await;
        }
    }

    async fn run(&self) -> io::Result<()> {
        let (socket, path) = &self.reports;
        // What an earlier signer has reported must not count for this one.
        while socket.try_recv(&mut [0; 64]).is_ok() {}
        let mut command = self.programs.signer(&["run"]);
        command.env("NOTIFY_SOCKET", path);
        command.env("WATCHDOG_USEC", MAX_SILENCE.as_micros().to_string()).env_remove("WATCHDOG_PID");
        let mut child = command.stderr(Stdio::piped()).spawn()?;
        let logging = each_line(child.stderr.take(), |line| {
            self.note(line);
            async {}
        });
        let running = async {
            tokio::select! {
                ended = child.wait() => ended.map(drop),
                () = self.stop.notified() => end(&mut child).await,
                hung = until_hung(socket, &self.is_ready, MAX_SILENCE) => {
                    self.note("the signer hangs: starting it again".into());
                    // It could not finish its calls, and its guard is durable.
                    child.kill().await.and(hung)
                }
            }
        };
        tokio::join!(running, logging).0
    }

    fn note(&self, line: String) {
        holdfast_ops::log::line(&line);
        let mut log = self.log.lock();
        if log.len() == KEPT_LINES {
            log.pop_front();
        }
        log.push_back(line);
    }
}

/// Follows the signer's reports until it says that it hangs, or falls silent. Its start may take any time.
async fn until_hung(reports: &UnixDatagram, is_ready: &AtomicBool, max_silence: Duration) -> io::Result<()> {
    let mut report = [0; 64];
    let mut patience = Duration::MAX;
    loop {
        let Ok(length) = timeout(patience, reports.recv(&mut report)).await else { return Ok(()) };
        match report[..length?].trim_ascii() {
            b"READY=1" => {
                is_ready.store(true, Ordering::Relaxed);
                patience = max_silence;
            }
            b"STOPPING=1" => is_ready.store(false, Ordering::Relaxed),
            b"WATCHDOG=trigger" => return Ok(()),
            _ => {}
        }
    }
}

async fn end(child: &mut Child) -> io::Result<()> {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
        kill_process(pid, Signal::TERM)?;
    }
    match timeout(TO_STOP, child.wait()).await {
        Ok(ended) => ended.map(drop),
        Err(_) => child.kill().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn p10_silence_is_a_hang_only_once_the_signer_is_ready() {
        const SILENCE: Duration = Duration::from_millis(10);
        let (signer, reports) = UnixDatagram::pair().unwrap();
        let is_ready = AtomicBool::new(false);
        let mut hung = std::pin::pin!(until_hung(&reports, &is_ready, SILENCE));
        assert!(timeout(5 * SILENCE, &mut hung).await.is_err());
        signer.send(b"READY=1\n").await.unwrap();
        signer.send(b"WATCHDOG=1\n").await.unwrap();
        timeout(MAX_SILENCE, hung).await.unwrap().unwrap();
        assert!(is_ready.load(Ordering::Relaxed), "a sign of life must leave it ready");
    }
}
