//! Protects the process from other processes of the same user.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::environment;

/// Forbids core dumps, debuggers, reading the process's memory, and new privileges by `exec`. Raises the limit for
/// locked memory as far as the service manager allows. May first start the program again, to clean its environment.
///
/// Call it before any thread starts, because threads inherit this from their parent.
pub fn process() -> io::Result<()> {
    environment::remove_ignored_endpoints()?;
    holdfast_ops::service::harden()?;
    let lockable = getrlimit(Resource::Memlock);
    Ok(setrlimit(Resource::Memlock, Rlimit { current: lockable.maximum, ..lockable })?)
}
