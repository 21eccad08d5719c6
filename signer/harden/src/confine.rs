//! Confines the process in two steps: before it opens anything, and after.

use super::{
    allowed::{Allowed, ConfineError},
    landlock, seccomp,
};

/// Restricts this thread and the threads that it will start, so call it before there are any.
pub fn confine(allowed: Allowed) -> Result<Confined, ConfineError> {
    let (files, calls) = (landlock::apply(&allowed), seccomp::apply(&allowed));
    let mut confined = Confined { allowed, missing: vec![] };
    confined.take(files)?;
    confined.take(calls)?;
    Ok(confined)
}

/// A confined process that can still open sockets and load libraries, until it is sealed.
#[must_use]
pub struct Confined {
    allowed: Allowed,
    /// The restrictions that the kernel does not support, if the configuration tolerates that.
    missing: Vec<ConfineError>,
}

impl Confined {
    /// The first restriction that the kernel does not support.
    pub fn lack(&self) -> Option<&ConfineError> {
        self.missing.first()
    }

    /// Applies the remaining restrictions to all threads: no new internet sockets, unless there are ports to connect
    /// to, and no memory that is both writable and executable. Logs the result.
    pub fn seal(mut self) -> Result<(), ConfineError> {
        let sealed = seccomp::seal(&self.allowed);
        self.take(sealed)?;
        for error in &self.missing {
            tracing::warn!(%error, "NOT CONFINED as configured");
        }
        if self.missing.is_empty() {
            tracing::info!(connect_ports = ?self.allowed.connect_ports, exec = self.allowed.allow_exec, "confined");
        }
        Ok(())
    }

    fn take(&mut self, result: Result<(), ConfineError>) -> Result<(), ConfineError> {
        match result {
            Err(error) if !self.allowed.require => self.missing.push(error),
            result => result?,
        }
        Ok(())
    }
}
