//! Has a standby rehearse its takeover, so that operators hear of a state that no successor can load while the leader
//! still runs.
//!
//! A [`child`] process does the work, so that neither a panic nor its memory can harm the standby. Nothing waits for it: a
//! takeover or a stop kills it. A failure is a finding of the doctor, and the leader then refuses an operator's handover.

pub mod child;

use std::{
    env, io,
    process::{Output, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_ops::{exit::Exit, memory};
use holdfast_proto::{error::Error, rule::Rule};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

use super::Replica;

const INTERVAL: Duration = Duration::from_secs(3600);
/// A standby often starts because it has just handed over, so the first rehearsal lets that takeover go first.
const FIRST: Duration = Duration::from_secs(5);
/// A failed rehearsal is repeated after this time at the earliest, so that the finding ends soon after a repair.
const AFTER_FAILURE: Duration = Duration::from_secs(10);
/// But the pause is this many times as long as the rehearsal was.
const REST: u32 = 10;
const AFTER_UNKNOWN: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_secs(300);
/// The memory limit must be this many times the standby's own use. The child needs about as much again, and for a moment
/// more. Kubernetes ends the whole container if that is too much.
const MEMORY_FACTOR: u64 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    /// A takeover would fail, for this reason.
    Failed(String),
    /// The rehearsal has proved nothing, for this reason.
    Unknown(String),
}

impl Outcome {
    /// Ends a child's output, and returns its exit code.
    fn report(&self, mut output: impl io::Write) -> Exit {
        let (exit, why) = match self {
            Self::Passed => (Exit::Ok, ""),
            Self::Failed(why) => (Exit::Data, why.as_str()),
            Self::Unknown(why) => (Exit::Unavailable, why.as_str()),
        };
        // This fails only if the standby has ended.
        let _ = writeln!(output, "{why}");
        exit
    }

    fn of_child(Output { status, stdout, .. }: Output) -> Self {
        let why = String::from_utf8_lossy(&stdout).trim().to_owned();
        match status.code() {
            Some(0) => Self::Passed,
            Some(code) if code == Exit::Data as i32 => Self::Failed(why),
            _ if why.is_empty() => Self::Unknown(format!("its process has ended with {status}")),
            _ => Self::Unknown(why),
        }
    }

    fn log(&self) {
        match self {
            Self::Passed => tracing::info!("has rehearsed a takeover"),
            Self::Failed(why) => tracing::error!(%why, "a takeover would fail: do not stop the leader"),
            Self::Unknown(why) => tracing::info!(%why, "cannot rehearse a takeover"),
        }
    }
}

impl Replica {
    /// Runs on a standby until aborted, which kills the child. A node without channels has nothing to rehearse yet.
    pub(super) async fn keep_rehearsing_takeovers(self: Arc<Self>, has_channels: bool) {
        sleep(if has_channels { FIRST } else { INTERVAL }).await;
        let mut last = None;
        loop {
            let began = Instant::now();
            let outcome = rehearse().await;
            let (failure, pause) = match &outcome {
                Outcome::Passed => (None, INTERVAL),
                Outcome::Failed(why) => (Some(why.clone()), (began.elapsed() * REST).max(AFTER_FAILURE)),
                Outcome::Unknown(_) => (None, AFTER_UNKNOWN),
            };
            self.health.lock().failed_rehearsal = failure;
            if last.as_ref() != Some(&outcome) {
                outcome.log();
            }
            last = Some(outcome);
            sleep(pause).await;
        }
    }

    /// Fails if another replica shows that its last rehearsal has failed. It asks nobody, and so never waits.
    pub(super) fn must_have_no_failed_standby(&self) -> Result<(), Error> {
        let Some(standby) = self.failed_standby() else { return Ok(()) };
        let why = format!(
            "replica {standby} has failed its rehearsal of a takeover, so the node may be left without a leader: see \
             `holdfast doctor` or that replica's log for the cause, or run `holdfast leader handover --force`"
        );
        Err(Error::refused(Rule::StandbyRehearsal, why))
    }

    /// The name of another live replica whose last rehearsal has failed.
    pub(super) fn failed_standby(&self) -> Option<String> {
        let mut others = self.live_processes()?.others.into_iter().map(|row| row.presence);
        others.find(|other| other.has_failed_rehearsal).map(|other| other.name)
    }
}

async fn rehearse() -> Outcome {
    let memory = memory::resident_bytes().zip(memory::limit_bytes());
    if memory.is_some_and(|(used, limit)| used * MEMORY_FACTOR > limit) {
        return Outcome::Unknown(format!("it needs a memory limit of {MEMORY_FACTOR} times what this replica uses"));
    }
    match timeout(TIMEOUT, run_child()).await {
        Ok(Ok(output)) => Outcome::of_child(output),
        Ok(Err(error)) => Outcome::Unknown(format!("cannot run its process: {error}")),
        Err(_) => Outcome::Unknown(format!("it has not ended within {TIMEOUT:?}")),
    }
}

async fn run_child() -> io::Result<Output> {
    // This is the program that would take over, even after an upgrade has replaced its file.
    let mut child = Command::new("/proc/self/exe")
        .arg0("holdfast-node")
        .args(env::args_os().skip(1))
        .arg("--rehearse")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    // The child ends when this pipe closes, so it does not outlive a standby that is killed.
    let _input = child.stdin.take();
    child.wait_with_output().await
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

    use super::*;

    fn read(wait_status: i32, stdout: Vec<u8>) -> Outcome {
        Outcome::of_child(Output { status: ExitStatus::from_raw(wait_status), stdout, stderr: vec![] })
    }

    #[test]
    fn a_standby_reads_the_outcome_that_its_child_reports() {
        for outcome in [Outcome::Passed, Outcome::Failed("a panic".into()), Outcome::Unknown("no answer".into())] {
            let mut stdout = Vec::new();
            let exit = outcome.report(&mut stdout);
            assert_eq!(read((exit as i32) << 8, stdout), outcome);
        }
    }

    #[test]
    fn a_child_that_is_killed_or_gives_up_has_not_failed() {
        const SIGKILL: i32 = 9;
        for wait_status in [SIGKILL, 101 << 8] {
            assert!(matches!(read(wait_status, vec![]), Outcome::Unknown(_)), "{wait_status}");
        }
    }
}
