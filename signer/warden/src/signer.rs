//! Keeps the signer running, and stops it for the commands that need that.

use std::{
    collections::VecDeque,
    convert::Infallible,
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        self, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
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
const KEPT_LINES: usize = 1000;

pub struct Signer {
    programs: Programs,
    /// Where the signer reports that it is ready, as it would to systemd.
    reports: (UnixDatagram, PathBuf),
    /// Held while the signer runs, or must not.
    turn: Mutex<()>,
    stop: Notify,
    is_ready: AtomicBool,
    log: sync::Mutex<VecDeque<String>>,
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
        self.log.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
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
        let mut report = [0; 64];
        // What an earlier signer has reported must not count for this one.
        while socket.try_recv(&mut report).is_ok() {}
        let mut child = self.programs.signer(&["run"]).env("NOTIFY_SOCKET", path).stderr(Stdio::piped()).spawn()?;
        let logging = each_line(child.stderr.take(), |line| {
            self.note(line);
            async {}
        });
        let running = async {
            loop {
                tokio::select! {
                    ended = child.wait() => return ended.map(drop),
                    () = self.stop.notified() => return end(&mut child).await,
                    length = socket.recv(&mut report) => {
                        self.is_ready.store(report[..length?].starts_with(b"READY=1"), Ordering::Relaxed);
                    }
                }
            }
        };
        tokio::join!(running, logging).0
    }

    fn note(&self, line: String) {
        holdfast_ops::log::line(&line);
        let mut log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        if log.len() == KEPT_LINES {
            log.pop_front();
        }
        log.push_back(line);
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
