//! A PKCS#11 library, of which a process has only one instance.
//!
//! Some lost tokens only come back after a restart of the library: SoftHSM reads its tokens only then. A restart ends
//! every session of the process, and must not happen during a call. So each call enters through this module, and a
//! restart waits until none is inside. A handle from before a restart may belong to another object afterwards, so each
//! restart starts a new generation.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use cryptoki::{
    context::{CInitializeArgs, CInitializeFlags, Pkcs11},
    error::{Error, RvError},
};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{error::CallError, lock::TokenLock, rights};

/// Restarts are at least this far apart: each costs every session of the process.
const BETWEEN_RESTARTS: Duration = Duration::from_millis(300);

pub struct Module {
    path: PathBuf,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Never unloaded, because many libraries do not survive that.
    library: Option<Pkcs11>,
    initialized: bool,
    generation: u64,
    inside: usize,
    restarting: bool,
    last_restart: Option<Instant>,
}

/// Permission to call into the library, until it is dropped.
pub struct Entered<'a> {
    module: &'a Module,
    pub library: Pkcs11,
    pub generation: u64,
    token_lock: Option<TokenLock>,
}

impl Module {
    /// The instance for `path`. Does not load it yet.
    pub fn of(path: &Path) -> Arc<Self> {
        static MODULES: Mutex<Vec<Arc<Module>>> = Mutex::new(Vec::new());
        let mut modules = lock(&MODULES);
        if let Some(module) = modules.iter().find(|module| module.path == path) {
            return module.clone();
        }
        let module = Self { path: path.to_owned(), state: Mutex::default(), changed: Condvar::new() };
        modules.push(Arc::new(module));
        modules[modules.len() - 1].clone()
    }

    /// Loads and initialises the library if necessary, and keeps it from being restarted.
    pub fn enter(&self, deadline: Instant) -> Result<Entered<'_>, CallError> {
        let mut state = self.wait_while(deadline, |state| state.restarting)?;
        let library = match &state.library {
            Some(library) => library.clone(),
            None => {
                let library = Pkcs11::new(&self.path).map_err(|e| self.named(e))?;
                state.library.insert(library).clone()
            }
        };
        let mut token_lock = None;
        if !state.initialized {
            // SoftHSM reads the PIN only now, so the lock must last until the login.
            token_lock = TokenLock::acquire(&self.path, deadline)?;
            initialize(&library).map_err(|e| self.not_started(e))?;
            state.initialized = true;
            state.generation += 1;
        }
        state.inside += 1;
        Ok(Entered { module: self, library, generation: state.generation, token_lock })
    }

    /// Finalises the library, so that the next call initialises it again. Does nothing if that happened since
    /// generation `seen`. Gives up if a call hangs beyond the deadline.
    pub fn restart(&self, seen: u64, deadline: Instant) -> Result<(), CallError> {
        let mut state = loop {
            let mut state = self.wait_while(deadline, |state| state.restarting)?;
            if state.generation != seen || !state.initialized {
                return Ok(());
            }
            let pause = state.last_restart.map(|last| BETWEEN_RESTARTS.saturating_sub(last.elapsed()));
            match pause.filter(|pause| !pause.is_zero()) {
                None => break state,
                Some(pause) if Instant::now() + pause < deadline => {
                    self.changed.wait_for(&mut state, pause);
                }
                Some(_) => return Err(CallError::away(format!("{} was just restarted", self.path.display()))),
            }
        };
        state.restarting = true;
        drop(state);
        let alone = self.wait_while(deadline, |state| state.inside > 0);
        let mut state = match alone {
            Ok(state) => state,
            Err(e) => {
                lock(&self.state).restarting = false;
                self.changed.notify_all();
                return Err(e);
            }
        };
        state.restarting = false;
        state.initialized = false;
        state.last_restart = Some(Instant::now());
        let finalized = match &state.library {
            Some(library) => library.clone().finalize(),
            None => Ok(()),
        };
        drop(state);
        self.changed.notify_all();
        match finalized {
            Ok(()) | Err(Error::Pkcs11(RvError::CryptokiNotInitialized, _)) => Ok(()),
            Err(e) => Err(self.named(e)),
        }
    }

    fn wait_while(&self, deadline: Instant, busy: impl Fn(&State) -> bool) -> Result<MutexGuard<'_, State>, CallError> {
        let mut state = lock(&self.state);
        self.changed.wait_while_until(&mut state, |state| busy(state), deadline);
        match busy(&state) {
            true => Err(CallError::away(format!("a call into {} does not return", self.path.display()))),
            false => Ok(state),
        }
    }

    /// SoftHSM does not start without the folder of its tokens, and only reports a general error.
    fn not_started(&self, error: Error) -> CallError {
        if let Some(denied) = rights::denied_file(&self.path) {
            return CallError::away(format!("{} does not start; {denied}", self.path.display()));
        }
        match error {
            Error::Pkcs11(RvError::GeneralError, _) => CallError::away(format!(
                "{} does not start (C_Initialize: CKR_GENERAL_ERROR); with SoftHSM, check that the folder \
                 directories.tokendir in its configuration exists",
                self.path.display()
            )),
            error => self.named(error),
        }
    }

    fn named(&self, error: Error) -> CallError {
        CallError::away(format!("{}: {}", self.path.display(), CallError::from(error).what()))
    }
}

impl Entered<'_> {
    /// Keeps our other processes away from the token. Call it before you look for the token or log in.
    pub fn exclusive(mut self, deadline: Instant) -> Result<Self, CallError> {
        self.token_lock = TokenLock::acquire(&self.module.path, deadline)?;
        Ok(self)
    }

    /// Lets our other processes use the token again, so that a call that hangs after the login does not keep them out.
    pub fn admit_others(&mut self) {
        self.token_lock = None;
    }

    /// Explains why SoftHSM may hide a token or a key, if it has a file that this process may not use.
    pub fn denied_file(&self) -> Option<String> {
        rights::denied_file(&self.module.path)
    }

    /// Whether the library is p11-kit's client. It reports the name of the library behind its server as its own.
    pub fn is_p11_kit(&self) -> bool {
        self.module.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("p11-kit-client"))
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        lock(&self.module.state).inside -= 1;
        self.module.changed.notify_all();
    }
}

fn initialize(library: &Pkcs11) -> Result<(), Error> {
    match library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)) {
        Err(Error::Pkcs11(RvError::CryptokiAlreadyInitialized, _)) => Ok(()),
        result => result,
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
