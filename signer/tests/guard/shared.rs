//! A store that several signers share, in memory, with faults on demand.

use std::sync::Arc;

use holdfast_signer::guard::{Changes, Commit, EmbeddedStore, GuardStore, Page, StoreError};
use parking_lot::{Mutex, MutexGuard};

/// A call to the store, for the function that decides about its fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Read,
    Append,
    Journal,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    /// The call does not reach the store.
    Lost,
    /// The call succeeds, but its answer is lost.
    Unanswered,
    /// The commit arrives again, just before the next call of any signer.
    Late,
    /// Like `Unanswered`, and the standby that takes over does not have the commit either, unless somebody has read it.
    Forgotten,
}

impl Fault {
    pub const OF_COMMITS: [Self; 4] = [Self::Lost, Self::Unanswered, Self::Late, Self::Forgotten];
}

pub struct Shared(Mutex<Inner>);

struct Inner {
    store: EmbeddedStore,
    commits: Vec<Commit>,
    late: Option<Commit>,
    /// Only the primary has the last commit.
    uncertain: bool,
}

impl Shared {
    pub fn new() -> Arc<Self> {
        Self::of(vec![])
    }

    pub fn of(commits: Vec<Commit>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Inner { store: stored(&commits), commits, late: None, uncertain: false })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }

    pub fn commits(&self) -> Vec<Commit> {
        self.lock().commits.clone()
    }

    /// Restores a copy, while signers are using the store.
    pub fn replace(&self, commits: Vec<Commit>) {
        *self.lock() = Inner { store: stored(&commits), commits, late: None, uncertain: false };
    }

    /// A signer's connection. Before each call, `fault` decides what happens to it.
    pub fn connect(
        self: &Arc<Self>,
        fault: impl Fn(Operation) -> Fault + Send + Sync + 'static,
    ) -> Arc<dyn GuardStore> {
        Arc::new(Connection { shared: Arc::clone(self), fault: Box::new(fault) })
    }

    pub fn reliable(self: &Arc<Self>) -> Arc<dyn GuardStore> {
        self.connect(|_| Fault::None)
    }
}

fn stored(commits: &[Commit]) -> EmbeddedStore {
    let store = EmbeddedStore::in_memory().unwrap();
    commits.iter().for_each(|commit| assert!(store.append(commit).unwrap()));
    store
}

struct Connection {
    shared: Arc<Shared>,
    fault: Box<dyn Fn(Operation) -> Fault + Send + Sync>,
}

impl Connection {
    fn call<T>(
        &self,
        operation: Operation,
        make: impl FnOnce(&mut Inner, Fault) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let away = || StoreError::Unavailable("told to fail".into());
        let fault = (self.fault)(operation);
        if fault == Fault::Lost {
            return Err(away());
        }
        let mut inner = self.shared.lock();
        if let Some(late) = inner.late.take() {
            inner.store.append(&late)?;
        }
        let answer = make(&mut inner, fault);
        match fault {
            Fault::Unanswered | Fault::Forgotten => Err(away()),
            _ => answer,
        }
    }
}

impl GuardStore for Connection {
    fn read(&self, since: u64) -> Result<Changes, StoreError> {
        self.call(Operation::Read, |inner, _| {
            // A store answers only with commits that the standby has.
            inner.uncertain = false;
            inner.store.read(since)
        })
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        self.call(Operation::Append, |inner, fault| {
            if inner.uncertain {
                inner.commits.pop();
                inner.store = stored(&inner.commits);
            }
            let appended = inner.store.append(commit)?;
            let is_new = appended && inner.commits.last() != Some(commit);
            if is_new {
                inner.commits.push(commit.clone());
            }
            inner.uncertain = is_new && fault == Fault::Forgotten;
            inner.late = (fault == Fault::Late).then(|| commit.clone());
            Ok(appended)
        })
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        self.call(Operation::Journal, |inner, _| inner.store.journal(since, limit))
    }

    fn is_shared(&self) -> bool {
        true
    }
}
