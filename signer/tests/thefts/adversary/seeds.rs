//! Runs one history for each seed.
//!
//! `HOLDFAST_SEED` is the first seed, `HOLDFAST_RUNS` their number, `HOLDFAST_MINUTES` a time limit for each search, and
//! `HOLDFAST_THREADS` how many run at once: see `make adversary`.

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Mutex,
    thread,
    time::Instant,
};

pub fn setting(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |value| value.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Whether a search that began then may continue. Its minutes can be a fraction, such as 0.25.
pub fn has_time(started: Instant) -> bool {
    let Ok(minutes) = env::var("HOLDFAST_MINUTES") else { return true };
    started.elapsed().as_secs_f64() < 60.0 * minutes.parse::<f64>().expect("HOLDFAST_MINUTES must be a number")
}

/// `play` describes a failure, or counts what has happened. `least` names each count, and says how high it must be on
/// average, so that a search cannot pass by doing nothing.
pub fn search<const N: usize>(
    usual_runs: u64,
    least: [(&str, usize); N],
    play: impl Fn(u64) -> Result<[usize; N], String> + Sync,
) {
    let (first, runs) = (setting("HOLDFAST_SEED", 1), setting("HOLDFAST_RUNS", usual_runs));
    let started = Instant::now();
    let (seeds, results) = (Mutex::new(first..first + runs), Mutex::new(vec![]));
    let next_seed = || seeds.lock().unwrap().next().filter(|_| has_time(started));
    let work = || {
        while let Some(seed) = next_seed() {
            let result = catch_unwind(AssertUnwindSafe(|| play(seed))).unwrap_or_else(|_| Err("it panics".into()));
            let counts = result.inspect_err(|why| println!("HOLDFAST_SEED={seed}: {why}")).ok();
            results.lock().unwrap().push((seed, counts));
        }
    };
    thread::scope(|scope| (0..setting("HOLDFAST_THREADS", 1)).for_each(|_| drop(scope.spawn(work))));
    let results = results.into_inner().unwrap();
    println!("{} seeds from {first} on, in {} s", results.len(), started.elapsed().as_secs());
    assert!(!results.is_empty(), "no seed has run: MINUTES and RUNS must be above 0");
    let failed: Vec<_> = results.iter().filter(|(_, counts)| counts.is_none()).map(|(seed, _)| seed).collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    for (index, (what, least)) in least.into_iter().enumerate() {
        let count: usize = results.iter().filter_map(|(_, counts)| *counts).map(|counts| counts[index]).sum();
        println!("{count} {what}");
        // A single history may be dull.
        assert!((results.len() as u64) < usual_runs || count >= least * results.len(), "too few {what}");
    }
}

/// SplitMix64, so that a seed means the same with every version of every library.
pub trait Dice {
    fn state(&mut self) -> &mut u64;

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.roll(from.len())]
    }

    fn roll(&mut self, sides: usize) -> usize {
        let state = self.state();
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = *state;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % sides as u64) as usize
    }
}

impl Dice for u64 {
    fn state(&mut self) -> &mut u64 {
        self
    }
}
