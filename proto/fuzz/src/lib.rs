//! Runs a unit test as a target of AFL++. `make fuzz` finds such tests by their names, which begin with `fuzz_`.
//!
//! As an ordinary test, a target gets its samples and a few random changes of them. Add each finding to the samples.

#![expect(unexpected_cfgs, reason = "deploy/local/scripts/fuzz-rustc.sh sets `fuzzing`")]

pub mod hostile;

// Only the workspace's crates get `--cfg fuzzing`, so the manifest cannot depend on it.
#[cfg(not(fuzzing))]
use afl as _;

/// `set_up` returns samples of input, and the target, which panics if it sees a fault. Each run must start from the same
/// state.
#[cfg(not(fuzzing))]
pub fn fuzz<F: FnMut(&[u8])>(set_up: impl FnOnce() -> (Vec<Vec<u8>>, F)) {
    let ((samples, mut target), mut random) = (set_up(), fastrand::Rng::with_seed(1));
    samples.iter().for_each(|sample| target(sample));
    for sample in samples.iter().cycle().take(200) {
        let (mut changed, at) = (sample.clone(), random.usize(..sample.len()));
        match random.u8(..4) {
            0 => changed.truncate(at),
            1 => changed.insert(at, random.u8(..)),
            _ => changed[at] = random.u8(..),
        }
        target(&changed);
    }
}

/// Writes the samples into the folder that `HOLDFAST_FUZZ_SAMPLES` names. Without it, takes input from AFL++.
#[cfg(fuzzing)]
pub fn fuzz<F: FnMut(&[u8])>(set_up: impl FnOnce() -> (Vec<Vec<u8>>, F)) {
    use std::{cell::LazyCell, env, fs, panic::AssertUnwindSafe, path::Path};

    if let Some(folder) = env::var_os("HOLDFAST_FUZZ_SAMPLES") {
        for (number, sample) in set_up().0.iter().enumerate() {
            fs::write(Path::new(&folder).join(number.to_string()), sample).expect("writing a sample");
        }
        return;
    }
    // AFL++ forks, and threads that the set-up has started would be missing afterwards.
    let target = AssertUnwindSafe(LazyCell::new(|| std::cell::RefCell::new(set_up().1)));
    afl::fuzz(true, move |input| {
        let target = &target;
        target.borrow_mut()(input);
    });
}

/// Joins several messages into one input.
pub fn join<'a>(messages: impl IntoIterator<Item = &'a Vec<u8>>) -> Vec<u8> {
    let framed = |message: &Vec<u8>| [&(message.len() as u16).to_be_bytes(), &message[..]].concat();
    messages.into_iter().flat_map(framed).collect()
}

/// The messages of [`join`]. Any input has some, and the last one may be cut short.
pub fn split(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = input.split_first_chunk()?;
        let message;
        (message, input) = rest.split_at(usize::from(u16::from_be_bytes(*length)).min(rest.len()));
        Some(message)
    })
}
