//! Makes our processes take turns at loading SoftHSM's tokens, logging in to them, and changing them.
//!
//! At a login, SoftHSM reads the token's file, checks the PIN, empties the file, and writes back what it has read. A
//! process that loads the token meanwhile finds none, and a PIN that is set meanwhile is lost. So a process first takes
//! an `flock` on the folder of the tokens, which the kernel releases if it dies. Other tokens order their clients' calls
//! themselves.

use std::{
    fs::{File, TryLockError},
    path::Path,
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};

use holdfast_signer_keys::error::CustodyError;
use parking_lot::Mutex;

use super::confinement::softhsm_tokens;

const LONGEST_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Keeps other processes out until it is dropped. The threads of one process share it, because SoftHSM orders those.
pub struct TokenLock {
    _folder: Arc<File>,
}

impl TokenLock {
    /// Returns `None` unless `module` is SoftHSM and its folder opens. SoftHSM itself reports a folder that does not.
    pub fn acquire(module: &Path, deadline: Instant) -> Result<Option<Self>, CustodyError> {
        static HELD: Mutex<Weak<File>> = Mutex::new(Weak::new());
        let Some(path) = softhsm_tokens(module) else { return Ok(None) };
        let Ok(folder) = File::open(&path).map(Arc::new) else { return Ok(None) };
        let began = Instant::now();
        // The reason for a failure must reach the caller before its deadline.
        let patience = LONGEST_WAIT.min(deadline.saturating_duration_since(began) * 3 / 4);
        let why = loop {
            let mut held = HELD.lock();
            if let Some(folder) = held.upgrade() {
                return Ok(Some(Self { _folder: folder }));
            }
            match folder.try_lock() {
                Ok(()) => {
                    *held = Arc::downgrade(&folder);
                    return Ok(Some(Self { _folder: folder }));
                }
                Err(TryLockError::WouldBlock) if began.elapsed() < patience => drop(held),
                Err(TryLockError::WouldBlock) => {
                    break "another process holds the lock: try again, or find that process with `lslocks`".into();
                }
                Err(TryLockError::Error(error)) => break error.to_string(),
            }
            thread::sleep(POLL_INTERVAL);
        };
        Err(CustodyError::Unavailable(format!("cannot lock SoftHSM's folder {}: {why}", path.display())))
    }
}
