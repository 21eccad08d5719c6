//! The `holdfast` command, run as an operator or a script would run it.

use std::{
    process::{Child, Command, Output, Stdio},
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Result, anyhow};
use holdfast_local::wait::unanswered;
use serde_json::Value;

use crate::Scene;

/// The exit codes with which the command says that it got no answer.
const EX_UNAVAILABLE: i32 = 69;
const EX_TEMPFAIL: i32 = 75;

static RUNS: AtomicUsize = AtomicUsize::new(0);

impl Scene {
    /// `holdfast` with the operator's certificate, for all replicas. It has no terminal to ask questions on.
    pub fn holdfast(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.programs().cli);
        command.arg("--config").arg(self.operator().cli_configuration()).args(arguments);
        // Tests repeat commands on purpose, so none of them finds the idempotency key that another has left.
        let run = RUNS.fetch_add(1, Ordering::Relaxed);
        command.env("XDG_STATE_HOME", self.folder().join("cli-state").join(run.to_string()));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Starts `holdfast --json` and does not wait; [`answer`] does. The command outlasts a takeover.
    pub fn begin(&self, arguments: &[&str]) -> Result<Child> {
        holdfast_local::delays::before_blocking(arguments.first().unwrap_or(&"holdfast"));
        Ok(self.holdfast(&["--json", "--timeout", "60s"]).args(arguments).spawn()?)
    }

    /// Runs `holdfast --json`, whether it succeeds or not.
    pub fn cli(&self, arguments: &[&str]) -> Output {
        let child = self.begin(arguments).unwrap();
        tokio::task::block_in_place(|| child.wait_with_output()).unwrap()
    }

    /// What `holdfast --json` prints. Panics if the command fails.
    #[track_caller]
    pub fn ok(&self, arguments: &[&str]) -> Value {
        match answer(self.begin(arguments).unwrap()) {
            Ok(value) => value,
            Err(error) => panic!("{arguments:?}: {error:#}"),
        }
    }

    /// The error of a command. Panics if the command succeeds.
    #[track_caller]
    pub fn fails(&self, arguments: &[&str]) -> String {
        let output = self.cli(arguments);
        assert!(!output.status.success(), "{arguments:?} succeeded: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

/// Waits for a command of [`Scene::begin`] and parses what it prints. If it fails, the error has its exit status and
/// message.
pub fn answer(command: Child) -> Result<Value> {
    let Output { status, stdout, stderr } = tokio::task::block_in_place(|| command.wait_with_output())?;
    let failure = || anyhow!("{status}: {}", String::from_utf8_lossy(&stderr));
    match status.code() {
        Some(0) => Ok(serde_json::from_slice(&stdout)?),
        Some(EX_UNAVAILABLE | EX_TEMPFAIL) => Err(unanswered(failure())),
        _ => Err(failure()),
    }
}
