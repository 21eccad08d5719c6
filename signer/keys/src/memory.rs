//! Memory for secrets.
//!
//! Long-lived secrets are [`Locked`]: in pages of their own that are never swapped or dumped, read-only, between two
//! guard pages, and overwritten on drop. Short-lived secrets, such as a channel's keys during one call, are `Zeroizing`
//! and on the stack. Moves and callees leave copies there, which [`on_clean_stack`] overwrites.

use std::{fmt, hint::black_box, ops::Deref};

use dryoc::{
    protected::{HeapByteArray, HeapBytes, Lockable, LockedRO, NewLocked, ProtectReadOnly},
    types::{MutByteArray, MutBytes, NewBytes, ResizableBytes},
};
use rustix::process::{Resource, getrlimit};

/// `N` secret bytes in locked pages. Each takes one page of `RLIMIT_MEMLOCK`.
pub struct Locked<const N: usize>(LockedRO<HeapByteArray<N>>);

impl<const N: usize> Locked<N> {
    /// `fill` writes the secret directly into the locked pages.
    pub fn new(fill: impl FnOnce(&mut [u8; N])) -> Result<Self, MemoryError> {
        let mut pages = HeapByteArray::<N>::new_locked().map_err(|_| MemoryError::new())?;
        fill(pages.as_mut_array());
        pages.mprotect_readonly().map(Self).map_err(|_| MemoryError::new())
    }

    /// Copies `secret`, which the caller must overwrite.
    pub fn copy(secret: &[u8; N]) -> Result<Self, MemoryError> {
        Self::new(|bytes| bytes.copy_from_slice(secret))
    }
}

impl<const N: usize> Deref for Locked<N> {
    type Target = [u8; N];

    fn deref(&self) -> &[u8; N] {
        dryoc::types::ByteArray::as_array(&self.0)
    }
}

impl<const N: usize> fmt::Debug for Locked<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Locked<{N}>")
    }
}

/// Like [`Locked`], for any number of bytes.
pub struct LockedBytes {
    pages: LockedRO<HeapBytes>,
    length: usize,
}

impl LockedBytes {
    /// `fill` writes at most `capacity` bytes directly into the locked pages, and returns how many it wrote.
    pub fn new<E: From<MemoryError>>(
        capacity: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<Self, E> {
        let mut pages = HeapBytes::new_bytes();
        // An empty buffer has no page to lock.
        pages.resize(capacity.max(1), 0);
        let mut pages = pages.mlock().map_err(|_| MemoryError::new())?;
        let length = fill(&mut pages.as_mut_slice()[..capacity])?;
        let pages = pages.mprotect_readonly().map_err(|_| MemoryError::new())?;
        Ok(Self { pages, length: length.min(capacity) })
    }
}

impl Deref for LockedBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &dryoc::types::Bytes::as_slice(&self.pages)[..self.length]
    }
}

/// Does not even show the length.
impl fmt::Debug for LockedBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LockedBytes")
    }
}

/// A secret could not be locked into memory. It is never kept in unlocked memory instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no more memory can be locked for keys (the limit is {}): set LimitMEMLOCK=64M in the service's unit, or \
     raise `ulimit -l`",
    limit.map_or("none".to_owned(), |bytes| format!("{bytes} bytes"))
)]
pub struct MemoryError {
    limit: Option<u64>,
}

impl MemoryError {
    fn new() -> Self {
        Self { limit: getrlimit(Resource::Memlock).current }
    }
}

/// More stack than any call that handles a secret uses, even in a build without optimisation.
const DEPTH: usize = 128 * 1024;

/// Runs `work`, then overwrites the part of the stack that it used. `work` should not return a secret by value.
#[inline(never)]
pub fn on_clean_stack<T>(work: impl FnOnce() -> T) -> T {
    let result = black_box(run(work));
    overwrite();
    result
}

/// Its stack frame begins at the same address as that of `overwrite`.
#[inline(never)]
fn run<T>(work: impl FnOnce() -> T) -> T {
    work()
}

#[inline(never)]
fn overwrite() {
    let mut area = [0_u8; DEPTH];
    // The reference is mutable, so the compiler cannot replace the array with a constant outside the stack.
    black_box(&mut area);
}

#[cfg(any(test, feature = "testing"))]
pub mod testing {
    use std::fs;

    /// The lines of /proc/self/smaps about the mapping that holds `address`.
    fn mapping_of(address: usize) -> String {
        let maps = fs::read_to_string("/proc/self/smaps").unwrap();
        let begins = |line: &str| {
            let (from, to) = line.split_whitespace().next()?.split_once('-')?;
            Some(usize::from_str_radix(from, 16).ok()?..usize::from_str_radix(to, 16).ok()?)
        };
        let mut lines = maps.lines().skip_while(|line| !begins(line).is_some_and(|range| range.contains(&address)));
        let first = lines.next().expect("an address that is mapped").to_owned();
        let rest = lines.take_while(|line| begins(line).is_none());
        rest.fold(first, |all, line| all + "\n" + line)
    }

    /// Panics unless the page at `address` is locked, read-only, absent from dumps, and between guard pages.
    pub fn is_guarded(address: usize) {
        let page = 4096;
        let mapping = mapping_of(address);
        let field = |name: &str| mapping.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned();
        let flags = field("VmFlags:");
        for flag in ["lo", "dd"] {
            assert!(flags.split(' ').any(|f| f == flag), "no {flag} in {mapping}");
        }
        assert_ne!(field("Locked:"), "0 kB");
        assert!(mapping.lines().next().unwrap().contains(" r--p "), "{mapping}");
        for neighbour in [address / page * page - 1, address / page * page + page] {
            let mapping = mapping_of(neighbour);
            assert!(mapping.lines().next().unwrap().contains(" ---p "), "no guard: {mapping}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use rustix::process::{Rlimit, setrlimit};

    use super::{testing::is_guarded, *};

    #[test]
    fn pages_are_locked_undumpable_read_only_and_guarded() {
        let secret = Locked::copy(&[7; 32]).unwrap();
        assert_eq!(*secret, [7; 32]);
        is_guarded(secret.as_ptr() as usize);

        let read = LockedBytes::new::<MemoryError>(40, |bytes| {
            bytes[..5].copy_from_slice(b"12345");
            Ok(5)
        })
        .unwrap();
        assert_eq!(*read, *b"12345");
        is_guarded(read.as_ptr() as usize);
        assert!(LockedBytes::new::<MemoryError>(0, |_| Ok(0)).unwrap().is_empty());
    }

    /// Runs in a child process, under a limit of one page.
    #[test]
    fn a_limit_that_is_too_small_is_an_error_that_says_what_to_set() {
        const CHILD: &str = "HOLDFAST_TEST_MEMLOCK";
        if std::env::var_os(CHILD).is_some() {
            // The limit does not apply to root until it drops its capabilities.
            let none = rustix::thread::CapabilitySets {
                effective: rustix::thread::CapabilitySet::empty(),
                permitted: rustix::thread::CapabilitySet::empty(),
                inheritable: rustix::thread::CapabilitySet::empty(),
            };
            rustix::thread::set_capabilities(None, none).unwrap();
            setrlimit(Resource::Memlock, Rlimit { current: Some(4096), maximum: Some(4096) }).unwrap();
            let _first = Locked::copy(&[1; 32]).unwrap();
            let read =
                LockedBytes::new::<MemoryError>(2, |_| panic!("a secret was read into memory that cannot be locked"));
            for refusal in [Locked::copy(&[2; 32]).unwrap_err(), read.unwrap_err()] {
                let refusal = refusal.to_string();
                assert!(refusal.contains("4096 bytes") && refusal.contains("LimitMEMLOCK"), "{refusal}");
            }
            return;
        }
        let name = "memory::tests::a_limit_that_is_too_small_is_an_error_that_says_what_to_set";
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name, "--nocapture"])
            .env(CHILD, "1")
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&child.stdout);
        assert!(
            child.status.success() && said.contains("1 passed"),
            "{said}{}",
            String::from_utf8_lossy(&child.stderr)
        );
    }

    /// Searches the stack for copies that a core dump would contain.
    #[test]
    fn a_clean_stack_keeps_nothing_of_the_work() {
        #[inline(never)]
        fn leave(secret: u64) -> u64 {
            let copies = black_box([secret.rotate_left(1).rotate_right(1); 512]);
            copies.iter().fold(0, |sum, copy| sum ^ copy)
        }
        let copies = |secret: u64| {
            let maps = fs::read_to_string("/proc/thread-self/maps").unwrap();
            let here = (&raw const secret) as usize;
            let range = maps.lines().find_map(|line| {
                let (from, to) = line.split_whitespace().next()?.split_once('-')?;
                let range = usize::from_str_radix(from, 16).ok()?..usize::from_str_radix(to, 16).ok()?;
                range.contains(&here).then_some(range)
            });
            let range = range.unwrap();
            let mut stack = vec![0; range.len()];
            std::os::unix::fs::FileExt::read_exact_at(
                &fs::File::open("/proc/self/mem").unwrap(),
                &mut stack,
                range.start as u64,
            )
            .unwrap();
            stack.windows(8).filter(|bytes| *bytes == secret.to_ne_bytes()).count()
        };
        let dirty = 0x5ec2_e715_0bad_cafe_u64;
        black_box(leave(black_box(dirty)));
        assert!(copies(dirty) > 100, "the search misses copies");
        let clean = 0x5ec2_e715_900d_cafe_u64;
        on_clean_stack(|| black_box(leave(black_box(clean))));
        assert!(copies(clean) < 20, "{} copies are left", copies(clean));
    }
}
