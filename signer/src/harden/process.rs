//! Protects the process from other processes of the same user.

use rustix::{
    io,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

/// Forbids core dumps, debuggers, reading the process's memory, and new privileges by `exec`. Raises the limit for
/// locked memory as far as the service manager allows.
///
/// Call it before any thread starts, because threads inherit this from their parent.
pub fn process() -> io::Result<()> {
    holdfast_ops::service::harden()?;
    let lockable = getrlimit(Resource::Memlock);
    setrlimit(Resource::Memlock, Rlimit { current: lockable.maximum, ..lockable })
}
