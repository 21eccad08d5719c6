//! Repeatable hashing, for tests that replay a run from its seed.
//!
//! The standard library takes the keys of its hash maps from `getrandom`, once for each thread, and so do LDK's maps.
//! Their iteration order therefore differs from run to run. The standard library lets a program define its own
//! `getrandom`, by linking it as a weak symbol, and this crate does that. A thread that called [`seed_thread`] gets
//! numbers that derive from its seed, and every other thread gets those of the kernel.
//!
//! Use it only in tests: keys made in a seeded thread can be guessed.

pub mod clock;

use std::{cell::Cell, ffi::c_void, fs::File, io::Read};

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes `getrandom` a function of `seed` in this thread. Call this first in a new thread, because the standard library
/// asks only once.
pub fn seed_thread(seed: u64) {
    // Refers to the function, so that the linker keeps it.
    std::hint::black_box(getrandom as *const c_void);
    STATE.set(Some(seed));
}

/// `getrandom(2)`.
///
/// # Safety
///
/// `buffer` must be writable for `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, _flags: u32) -> isize {
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller guarantees that the memory is writable, and it is written before it is read.
    let bytes = unsafe {
        buffer.cast::<u8>().write_bytes(0, length);
        std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length)
    };
    match STATE.get() {
        Some(mut state) => {
            for chunk in bytes.chunks_mut(8) {
                chunk.copy_from_slice(&split_mix(&mut state).to_le_bytes()[..chunk.len()]);
            }
            STATE.set(Some(state));
            length as isize
        }
        // This function hides the one of the C library, so the numbers come from the device. If that fails, callers use
        // other sources.
        None => File::open("/dev/urandom").and_then(|mut file| file.read(bytes)).map_or(-1, |n| n as isize),
    }
}

/// SplitMix64.
fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, thread};

    use super::*;

    fn order(seed: Option<u64>) -> Vec<u32> {
        let walk = move || {
            seed.into_iter().for_each(seed_thread);
            (0..100).collect::<HashSet<u32>>().into_iter().collect()
        };
        thread::spawn(walk).join().unwrap()
    }

    #[test]
    fn a_seed_fixes_the_order_of_a_hash_set() {
        assert_eq!(order(Some(1)), order(Some(1)));
        assert_ne!(order(Some(1)), order(Some(2)));
        assert_ne!(order(None), order(None));
    }
}
