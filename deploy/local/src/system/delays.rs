//! Delays a deployment or its test from outside, so that a race shows today and not in one of a hundred runs.
//!
//! `make flakes` puts a seed into `HOLDFAST_DELAYS`. Without that variable, nothing here has any effect. The seed chooses
//! one [`Kind`] of delay, and draws its lengths. The scheduler still has a say, so a seed repeats a run only roughly.
//!
//! A correct test passes under all these delays, for three reasons:
//!
//! 1. Postgres ends the leader's session after 1.5 s of silence, and the leader speaks every 0.4 s. No pause is longer
//!    than [`LONGEST_MS`], and after each one all parts run for a while.
//! 2. A test may freeze, trace or measure a process itself. Once it has sent a signal or asked for the id, we
//!    [spare] that process.
//! 3. A test that promises seconds takes the machine alone, which [suspends](suspend) the delays.

use std::{collections::HashMap, env, fs, os::fd::OwnedFd, sync::LazyLock, thread, time::Duration};

use fastrand::Rng;
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::distance::Distance;

const LONGEST_MS: u64 = 700;
const POSTGRES: &str = "postgres";
/// The programs on the path of a payment, by the first 15 bytes of their names, which is all that the kernel keeps.
const PRODUCT: [&str; 5] = ["holdfast-front", "holdfast-gatewa", "holdfast-node", "holdfast-signer", POSTGRES];

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// The product's programs run only in short slices, and some of their calls reach bitcoind late. So the test, the peers
    /// and the blocks overtake them.
    ProductIsLate,
    /// The test sleeps around its waits, before its commands and its calls to bitcoind, and before it hears of a peer's event.
    TestIsLate,
    /// One of the product's programs or a bitcoind stands still, and then another.
    PartPauses,
}

struct Delays {
    seed: u64,
    kind: Kind,
    is_suspended: bool,
    parts: Vec<Part>,
    /// How often each step has come.
    visits: HashMap<String, u32>,
}

/// Lets the test be late at one of its steps.
pub(crate) async fn at(step: &str) {
    if let Some(delay) = of_test(step) {
        tokio::time::sleep(delay).await;
    }
}

/// The same for a step that blocks its thread.
pub fn before_blocking(step: &str) {
    if let Some(delay) = of_test(step) {
        thread::sleep(delay);
    }
}

fn of_test(step: &str) -> Option<Duration> {
    let delay = delays()?.draw(Kind::TestIsLate, step)?;
    eprintln!("delays: the test sleeps for {delay:?} at '{step}'");
    Some(delay)
}

/// Returns a slow way to the bitcoind on this port of the loopback interface, if the seed wants one.
///
/// A pause stops all threads of a program alike. This lets its answer overtake its own broadcast.
pub(crate) fn way_to_bitcoind(port: u16) -> anyhow::Result<Option<Distance>> {
    let of_request = |request: &[u8]| {
        let request = String::from_utf8_lossy(request);
        let method = request.split_once("\"method\":")?.1.split('"').nth(1)?;
        let delay = delays()?.draw(Kind::ProductIsLate, method)?;
        eprintln!("delays: {method} reaches bitcoind after {delay:?}");
        Some(delay)
    };
    let is_wanted = delays().is_some_and(|delays| delays.kind == Kind::ProductIsLate);
    is_wanted.then(|| Distance::varying(port, move |request| of_request(request).unwrap_or_default())).transpose()
}

/// Allows pauses of a child process. The caller must not have reaped it.
pub(crate) fn include(name: &str, pid: u32) {
    if let Some(mut delays) = delays()
        && let Some(process) = open(pid)
    {
        delays.parts.push(Part { name: name.to_owned(), pid, process, stopped: Vec::new() });
    }
}

/// Ends a process's pause, and never pauses it again. Otherwise, we could thaw what the test has frozen.
pub(crate) fn spare(pid: u32) {
    if let Some(mut delays) = delays() {
        delays.parts.retain(|part| part.pid != pid);
    }
}

/// Ends all pauses, and delays nothing until [`resume`].
pub fn suspend() {
    if let Some(mut delays) = delays() {
        delays.is_suspended = true;
        delays.end_pauses();
    }
}

pub fn resume() {
    if let Some(mut delays) = delays() {
        delays.is_suspended = false;
    }
}

fn delays() -> Option<MutexGuard<'static, Delays>> {
    static DELAYS: LazyLock<Option<Mutex<Delays>>> = LazyLock::new(|| {
        let seed = env::var("HOLDFAST_DELAYS").ok()?;
        Some(Mutex::new(Delays::start(seed.parse().expect("HOLDFAST_DELAYS must be a whole number"))))
    });
    DELAYS.as_ref().map(|delays| delays.lock())
}

impl Delays {
    /// Three consecutive seeds have all three kinds.
    fn start(seed: u64) -> Self {
        let (kind, description) = match seed % 3 {
            0 => (Kind::ProductIsLate, "the product is late"),
            1 => (Kind::TestIsLate, "the test is late"),
            _ => (Kind::PartPauses, "one part after another pauses"),
        };
        eprintln!("delays: with seed {seed}, {description}");
        if kind != Kind::TestIsLate {
            thread::spawn(move || keep_pausing(kind, Rng::with_seed(seed)));
        }
        Self { seed, kind, is_suspended: false, parts: Vec::new(), visits: HashMap::new() }
    }

    /// Each step has its own draws, so that one more look of a probe does not change the delays of all later steps.
    fn draw(&mut self, kind: Kind, step: &str) -> Option<Duration> {
        if self.kind != kind || self.is_suspended {
            return None;
        }
        let visits = self.visits.entry(step.to_owned()).or_default();
        *visits += 1;
        let words = step.bytes().map(u64::from).chain([u64::from(*visits)]);
        let mut random =
            words.fold(Rng::with_seed(self.seed), |mut random, word| Rng::with_seed(random.u64(..) ^ word));
        // Some steps come thousands of times, so the chance falls with each visit.
        let is_late = random.f64() < 0.8 / f64::from(*visits).sqrt();
        is_late.then(|| Duration::from_millis(random.u64(1..=LONGEST_MS)))
    }

    fn begin_pauses(&mut self, length: Duration, random: &mut Rng) {
        if self.is_suspended {
            return;
        }
        if self.kind == Kind::ProductIsLate {
            let chosen = self.parts.iter_mut().filter(|part| part.is_one_of(&PRODUCT) && random.u8(..3) > 0);
            chosen.for_each(Part::stop);
        } else {
            let parts = self.parts.iter_mut().filter(|part| part.is_one_of(&PRODUCT) || part.is_one_of(&["bitcoind"]));
            if let Some(part) = random.choice(Vec::from_iter(parts)) {
                part.stop();
                eprintln!("delays: {} pauses for {length:?}", part.name);
            }
        }
    }

    fn end_pauses(&mut self) {
        self.parts.iter_mut().for_each(|part| part.stopped.clear());
    }
}

fn keep_pausing(kind: Kind, mut random: Rng) -> Option<()> {
    let (pause_ms, run_ms) =
        if kind == Kind::ProductIsLate { (5..=100, 1..=20) } else { (200..=LONGEST_MS, 300..=600) };
    loop {
        let pause = Duration::from_millis(random.u64(pause_ms.clone()));
        delays()?.begin_pauses(pause, &mut random);
        thread::sleep(pause);
        delays()?.end_pauses();
        thread::sleep(Duration::from_millis(random.u64(run_ms.clone())));
    }
}

struct Part {
    name: String,
    pid: u32,
    /// Unlike the id, this never comes to mean another process.
    process: OwnedFd,
    stopped: Vec<Stopped>,
}

impl Part {
    fn is_one_of(&self, programs: &[&str]) -> bool {
        fs::read_to_string(format!("/proc/{}/comm", self.pid)).is_ok_and(|name| programs.contains(&name.trim_end()))
    }

    fn stop(&mut self) {
        let Some(stopped) = self.process.try_clone().ok().and_then(Stopped::new) else { return };
        self.stopped.push(stopped);
        // Postgres has a process for each session.
        if self.is_one_of(&[POSTGRES]) {
            let pids = fs::read_dir("/proc").into_iter().flatten();
            let pids = pids.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
            // A stopped parent reaps no child, so these ids stay those of its children.
            let children = pids.filter(|pid| parent_of(*pid) == Some(self.pid));
            self.stopped.extend(children.filter_map(open).filter_map(Stopped::new));
        }
    }
}

/// A process that stands still until this value is dropped.
struct Stopped(OwnedFd);

impl Stopped {
    /// Returns `None` if the process has ended.
    fn new(process: OwnedFd) -> Option<Self> {
        pidfd_send_signal(&process, Signal::STOP).ok()?;
        Some(Self(process))
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        // An error means that it has ended.
        let _ = pidfd_send_signal(&self.0, Signal::CONT);
    }
}

fn open(pid: u32) -> Option<OwnedFd> {
    pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()
}

fn parent_of(pid: u32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name comes first, and can contain spaces and brackets.
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}
