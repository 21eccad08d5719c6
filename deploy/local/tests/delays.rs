//! The delays of `make flakes` reach the parts and the test, and keep out of a test's own freezes and promises.

use std::{
    env, fs,
    os::unix::fs::symlink,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use holdfast_local::{
    Probe, delays,
    process::{Launch, Process},
    wait::wait_for,
};
use tempfile::TempDir;

const PRODUCT_IS_LATE: u64 = 0;
const TEST_IS_LATE: u64 = 1;
const PART_PAUSES: u64 = 2;
/// Enough for several pauses of a late product to begin and to end.
const SEVERAL_PAUSES: Duration = Duration::from_secs(1);

#[test]
fn parts_pause_and_continue_with_the_sessions_of_postgres() {
    if has_passed_with(&[PRODUCT_IS_LATE, PART_PAUSES]).is_some() {
        return;
    }
    let postgres = Part::start("postgres", "setpriv --pdeathsig KILL sleep 600 & echo $!; wait");
    for is_stopped in [true, false, true] {
        postgres.becomes(is_stopped);
    }
}

#[test]
fn a_part_that_the_test_freezes_and_thaws_stays_so() {
    if has_passed_with(&[PRODUCT_IS_LATE]).is_some() {
        return;
    }
    let signer = Part::start("holdfast-signer", IDLE);
    signer.becomes(true);
    signer.process.freeze().unwrap();
    signer.stays(true);
    signer.process.thaw().unwrap();
    signer.stays(false);
}

#[test]
fn nothing_pauses_while_a_test_promises_seconds() {
    if has_passed_with(&[PRODUCT_IS_LATE]).is_some() {
        return;
    }
    let replica = Part::start("holdfast-node", IDLE);
    replica.becomes(true);
    delays::suspend();
    replica.stays(false);
    delays::resume();
    replica.becomes(true);
}

#[tokio::test]
async fn a_seed_repeats_the_delays_of_a_late_test_and_they_use_up_no_deadline() {
    if let Some(logs) = has_passed_with(&[TEST_IS_LATE, TEST_IS_LATE, TEST_IS_LATE + 3]) {
        assert!(logs[0].contains("the test sleeps for") && logs[0] == logs[1], "{logs:?}");
        assert_ne!(logs[0].split_once('\n').unwrap().1, logs[2].split_once('\n').unwrap().1);
        return;
    }
    let began = Instant::now();
    for what in ["rain", "snow", "sun"] {
        wait_for(what, Duration::from_millis(1), async || Ok(Probe::Ready(()))).await.unwrap();
    }
    assert!(began.elapsed() > Duration::from_millis(100));
}

/// The seed comes from the environment, so this runs the calling test again with each one, and returns what it has
/// logged. Within such a run, it returns `None`.
fn has_passed_with(seeds: &[u64]) -> Option<Vec<String>> {
    if env::var_os("HOLDFAST_DELAYS").is_some() {
        return None;
    }
    let run = |seed: &u64| {
        let output = Command::new(env::current_exe().unwrap())
            .args(["--exact", "--nocapture", thread::current().name().unwrap()])
            .env("HOLDFAST_DELAYS", seed.to_string())
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "seed {seed}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    Some(seeds.iter().map(run).collect())
}

const IDLE: &str = "setpriv --pdeathsig KILL sleep 600 & echo $$; wait";

/// A shell under the name of one of our programs. Its script prints the id to watch, because a process whose id we asked
/// for would be spared.
struct Part {
    process: Process,
    _folder: TempDir,
}

impl Part {
    fn start(program: &str, script: &str) -> Self {
        let folder = TempDir::new().unwrap();
        let link = folder.path().join(program);
        symlink("/bin/bash", &link).unwrap();
        let process = Process::new(program, Launch::new(link, ["-c", script]), folder.path());
        process.start().unwrap();
        Self { process, _folder: folder }
    }

    fn is_stopped(&self) -> Option<bool> {
        let pid: u32 = self.process.log_tail(1).parse().ok()?;
        Some(fs::read_to_string(format!("/proc/{pid}/status")).unwrap().contains("(stopped)"))
    }

    fn becomes(&self, is_stopped: bool) {
        let end = Instant::now() + Duration::from_secs(60);
        while self.is_stopped() != Some(is_stopped) {
            assert!(Instant::now() < end, "stopped is never {is_stopped}");
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn stays(&self, is_stopped: bool) {
        self.becomes(is_stopped);
        let end = Instant::now() + SEVERAL_PAUSES;
        while Instant::now() < end {
            assert_eq!(self.is_stopped(), Some(is_stopped));
            thread::sleep(Duration::from_millis(1));
        }
    }
}
