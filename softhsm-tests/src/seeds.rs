//! Plays one random history in CI, and many under `make histories` and `make interop`.

use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use tokio::runtime::Runtime;

thread_local! {
    /// Names this thread's history in each line of its log, because the lines of several histories mix.
    static LABEL: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Calls `play` with each seed and the number of rounds, until the time is up or `HOLDFAST_SEEDS` have run. A history
/// returns how many steps it has taken, and fails by panicking.
pub fn for_each_seed(subject: &str, play: impl AsyncFn(u64, u64) -> usize + Sync) {
    let first = setting("HOLDFAST_SEED", 1);
    let count = setting("HOLDFAST_SEEDS", u64::MAX);
    let rounds = setting("HOLDFAST_ROUNDS", 1);
    let time = Duration::from_secs(setting("HOLDFAST_SECONDS", 0));
    let began = Instant::now();
    let next_seed = AtomicU64::new(first);
    let (results, ended) = mpsc::channel();
    let work = || loop {
        let seed = next_seed.fetch_add(1, Ordering::Relaxed);
        if seed - first >= count {
            break;
        }
        let its_start = Instant::now();
        LABEL.set(format!("{subject} {seed}: "));
        tell(its_start, &format!("HOLDFAST_SEED={seed} HOLDFAST_ROUNDS={rounds}"));
        let steps = catch_unwind(AssertUnwindSafe(|| Runtime::new().unwrap().block_on(play(seed, rounds)))).ok();
        tell(its_start, &steps.map_or("FAILED".into(), |steps| format!("passed {steps} steps")));
        results.send((seed, steps)).unwrap();
        if began.elapsed() >= time {
            break;
        }
    };
    thread::scope(|scope| {
        for _ in 1..setting("HOLDFAST_THREADS", 1) {
            scope.spawn(work);
        }
        work();
    });

    let ended: Vec<(u64, Option<usize>)> = ended.try_iter().collect();
    let failed: Vec<u64> = ended.iter().filter(|(_, steps)| steps.is_none()).map(|(seed, _)| *seed).collect();
    println!(
        "{subject}: ran {} histories from seed {first} in {} s; {} passed, with {} steps",
        ended.len(),
        began.elapsed().as_secs(),
        ended.len() - failed.len(),
        ended.iter().filter_map(|(_, steps)| *steps).sum::<usize>()
    );
    assert!(failed.is_empty(), "these seeds failed with HOLDFAST_ROUNDS={rounds}: {failed:?}");
}

/// Prints a line of the log of this thread's history.
pub fn tell(began: Instant, what: &str) {
    LABEL.with_borrow(|label| println!("{label}{:6.1} s  {what}", began.elapsed().as_secs_f64()));
}

/// Reads a number from the environment.
pub fn setting(name: &str, default: u64) -> u64 {
    let Ok(value) = std::env::var(name) else { return default };
    value.parse().unwrap_or_else(|_| panic!("{name} must be a whole number, is {value:?}"))
}
