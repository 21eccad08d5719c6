//! Plays one random history in CI, and one after the other under `make histories`.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::{Duration, Instant},
};

use tokio::runtime::Runtime;

/// Calls `play` with each seed and the number of rounds, until the time is up. A history fails by panicking.
pub fn for_each_seed(subject: &str, play: impl AsyncFn(u64, u64)) {
    let setting = |name, default| std::env::var(name).map_or(default, |value| value.parse::<u64>().unwrap());
    let (first, rounds) = (setting("HOLDFAST_SEED", 1), setting("HOLDFAST_ROUNDS", 1));
    let end = Instant::now() + Duration::from_secs(setting("HOLDFAST_SECONDS", 0));
    let mut failed = Vec::new();
    for seed in first.. {
        println!("{subject}: HOLDFAST_SEED={seed} HOLDFAST_ROUNDS={rounds}");
        if catch_unwind(AssertUnwindSafe(|| Runtime::new().unwrap().block_on(play(seed, rounds)))).is_err() {
            failed.push(seed);
        }
        println!("{subject}: ran seeds {first} to {seed}; failed: {failed:?}");
        if Instant::now() >= end {
            break;
        }
    }
    assert!(failed.is_empty(), "these seeds failed with HOLDFAST_ROUNDS={rounds}: {failed:?}");
}
