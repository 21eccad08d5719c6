//! The durable record of what was signed, validated and revoked, channel by channel.
//!
//! The guard is one history of commits. Each commit changes records and adds a page to the journal. A request is
//! decided against the records in memory, and answered once its commit is durable. If several signers share the store,
//! the first one to add the next commit wins; the others read what changed, and decide again. So it makes no difference
//! which signer gets a request.
//!
//! - [`store`]: the trait of all stores; [`embedded`]: the store in the signer's own process; [`postgres`]: the one that
//!   several signers share;
//! - [`records`]: the records in memory; [`draft`]: one decision's changes to them;
//! - [`memory`]: decisions that wait for their commit; [`writer`]: commits them;
//! - [`priority`]: lets the defence decide first; [`archive`]: the records that leave the memory;
//! - [`seal`]: how records are authenticated; [`fingerprint`], [`journal`]: what each commit adds;
//! - [`loss`]: continuing after records were lost; [`former`]: the format of earlier versions;
//! - [`listening`]: waiting for the peers, in case the guard is an old copy;
//! - [`config`], [`place`]: where the store is; [`relocate`]: moves the guard to another one;
//! - [`metrics`]: commit metrics; [`inspect()`]: verifies a store without changing it.
//!
//! This crate may use the signer's rules, keys and confinement. It uses neither custody nor the service.

mod archive;
pub mod clock;
mod config;
mod draft;
mod embedded;
mod fingerprint;
#[cfg(feature = "former-guard")]
mod former;
mod index;
mod inspect;
mod journal;
mod listening;
mod loss;
mod memory;
mod metrics;
mod mirror;
pub mod place;
mod postgres;
mod priority;
mod records;
mod relocate;
mod seal;
mod store;
mod writer;

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, atomic::AtomicU16},
    thread::{self, JoinHandle},
    time::Duration,
};

use holdfast_proto::{error::Error, identity::Identity};
use holdfast_signer_rules::{
    archive::Section,
    bound::Bound,
    channel::{ChannelState, Point},
    guard_behind,
    node::NodeState,
    old_copy,
    spending::Books,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use zeroize::Zeroizing;

#[cfg(feature = "former-guard")]
pub use self::former::upgrade;
use self::{
    archive::Filter,
    draft::Fetched,
    memory::Memory,
    mirror::Mirror,
    seal::{Kind, Mac, Sealer},
    writer::Writer,
};
pub use self::{
    config::{Copies, GuardConfig, PostgresGuard},
    draft::Draft,
    embedded::EmbeddedStore,
    inspect::{Inspection, claimed_node, inspect, verified_node},
    journal::{Approval, Detail, Entry, Journal, JournalEntry, JournalSummary, Subject},
    listening::Listening,
    loss::accept_loss,
    metrics::GuardMetrics,
    postgres::{PostgresStore, schema},
    relocate::{Located, Relocation},
    store::{Archive, Changes, Commit, GuardStore, Name, Page, StoreError},
    writer::{SeedOrigin, found, found_for},
};

/// Refuses a guard of release 0.1, which must not pass for a missing one (P8).
#[cfg(not(feature = "former-guard"))]
pub fn upgrade(
    former: &std::path::Path,
    _: &std::path::Path,
    _: &Zeroizing<[u8; 32]>,
    _: Point,
    _: &str,
) -> Result<(), StoreError> {
    let why = "this build cannot convert the guard of release 0.1: start the signer from the packages once";
    if former.exists() { Err(StoreError::Unavailable(format!("{}: {why}", former.display()))) } else { Ok(()) }
}

/// The guard of one node.
pub struct Guard {
    memory: Arc<Memory>,
    sealer: Arc<Sealer>,
    store: Arc<dyn GuardStore>,
    metrics: GuardMetrics,
    writer: Option<JoinHandle<()>>,
    /// Held during a long search of the journal, so that a replica cannot keep all threads busy with them.
    searching: Mutex<()>,
    /// Short searches wait for each other, so that they fill neither the memory nor the database's connections.
    short_search: Mutex<()>,
    /// Where the next search for notes to archive begins.
    next_group: AtomicU16,
    /// The archived entries that recent decisions have needed.
    fetched: Mutex<Arc<Fetched>>,
    /// Which unpaid invoices the archive may have.
    unpaid: Mutex<BTreeMap<Section, Filter>>,
    mirror: OnceLock<Mirror>,
    listening: Listening,
}

/// How long a call waits for the store before it reports it as unavailable. The commit itself continues.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long one decision of an overdue round may keep the other signers out.
const LEASE: Duration = Duration::from_secs(60);

/// How many commits each search for a repeated request goes back. Most repeats are only a moment late.
const RECENT: [u64; 3] = [1_000, 10_000, 100_000];

impl Guard {
    /// Loads every record. An empty store becomes the guard of this node. Fails if a record is not authentic, or if the
    /// store belongs to another node.
    pub fn open(
        store: Arc<dyn GuardStore>,
        key: &Zeroizing<[u8; 32]>,
        node_id: Point,
        network: &str,
    ) -> Result<Self, StoreError> {
        let sealer = Arc::new(Sealer::new(key)?);
        let (writer, memory) =
            Writer::open(Arc::clone(&store), Arc::clone(&sealer), NodeState::new(node_id, network.to_owned()))?;
        let metrics = writer.metrics.clone();
        let writer = thread::Builder::new()
            .name("guard-writer".into())
            .spawn(move || holdfast_ops::progress::watched_blocking("the guard's writer", || writer.run()))
            .map_err(|error| StoreError::Unavailable(error.to_string()))?;
        Ok(Self {
            memory,
            sealer,
            store,
            metrics,
            writer: Some(writer),
            searching: Mutex::default(),
            short_search: Mutex::default(),
            next_group: AtomicU16::default(),
            fetched: Mutex::default(),
            unpaid: Mutex::default(),
            mirror: OnceLock::new(),
            listening: Listening::default(),
        })
    }

    /// Calls `rules` with the newest records, and commits its changes and its entries for the journal. When this
    /// returns `Ok`, the request may be answered. `rules` may run more than once.
    pub fn decide<T>(&self, rules: impl Fn(&mut Draft<'_>) -> Result<T, Error>) -> Result<T, Error> {
        self.decide_within(STORE_TIMEOUT, rules)
    }

    /// Holds back this signer's other decisions during `work`, so that a flood of requests cannot stall the watchtower.
    /// `work` must wait for nothing but the guard.
    pub fn with_priority<T>(&self, work: impl FnOnce() -> T) -> T {
        self.memory.with_priority(work)
    }

    /// Until the result is dropped, this thread's uses with priority are one round of the defence. If they take long,
    /// requests wait between them too.
    #[must_use]
    pub fn round(&self) -> impl Sized {
        self.memory.round()
    }

    /// Like [`Self::decide`], [with priority](Self::with_priority). An overdue [round](Self::round) also locks the
    /// store, because a busy signer can win every race.
    pub fn decide_first<T>(&self, rules: impl Fn(&mut Draft<'_>) -> Result<T, Error>) -> Result<T, Error> {
        let thread = thread::current().id();
        let needs_lock = || self.memory.priorities().needs_lock(thread);
        if !needs_lock() {
            match self.with_priority(|| self.decide(&rules)) {
                Err(Error::Unavailable { .. }) if needs_lock() => {}
                decided => return decided,
            }
        }
        let decided = self.with_priority(|| {
            let _lock = self.store.lock_out_others(LEASE)?;
            self.decide_within(LEASE, &rules)
        });
        if matches!(decided, Err(Error::Unavailable { .. })) {
            self.memory.priorities().give_up_lock(thread);
        }
        decided
    }

    /// Like [`Self::look`], [with priority](Self::with_priority).
    pub fn look_first<T>(&self, read: impl FnOnce(&Draft<'_>) -> T) -> T {
        self.with_priority(|| self.look(read))
    }

    /// Decides by another clock than the system's. It returns milliseconds since 1970.
    pub fn set_clock(&self, clock: impl Fn() -> u64 + Send + 'static) {
        self.memory.set_clock(Box::new(clock));
    }

    /// Limits what these operators may order in a day.
    pub fn set_daily_orders(&self, daily_orders_sat: BTreeMap<String, u64>) {
        self.memory.set_daily_orders(daily_orders_sat);
    }

    /// Decides within this bound from now on, in place of the default one.
    pub fn set_bound(&self, bound: Bound) {
        self.memory.set_bound(bound);
    }

    /// Those of these requests for commitments that the recent journal shows as permitted, with the same transaction.
    pub fn repeats<'a>(&self, mut open: Vec<&'a Entry>) -> Vec<&'a Entry> {
        let (head, mut found) = (self.memory.head().0, Vec::new());
        for commits in RECENT {
            let turn = (commits > RECENT[0] && !open.is_empty()).then(|| self.searching.try_lock());
            if open.is_empty() || matches!(turn, Some(None)) {
                break;
            }
            let _queue = turn.is_none().then(|| self.short_search.lock());
            let searched = journal::read(&*self.store, &self.sealer, head.saturating_sub(commits), |earlier| {
                found.extend(open.extract_if(.., |entry| entry.repeats(&earlier.entry)));
            });
            if let Err(error) = searched {
                tracing::warn!(%error, "cannot tell whether a refused request is a repeat");
                break;
            }
        }
        found
    }

    /// Adds an entry to the journal without waiting for it.
    pub fn enter(&self, entry: Entry) {
        self.memory.enter(entry);
    }

    /// Waits until everything that was decided is durable, and until the changes that other signers have made are known.
    pub fn catch_up(&self) -> Result<(), Error> {
        self.memory.catch_up(STORE_TIMEOUT)
    }

    /// Proves that a record could be written now.
    pub fn self_test(&self) -> Result<(), Error> {
        self.memory.test(STORE_TIMEOUT)?;
        Ok(guard_behind::check(self.impairment().as_deref())?)
    }

    /// The records of all channels at one moment, as far as this signer knows.
    pub fn known_states(&self) -> Vec<([u8; 32], Arc<ChannelState>)> {
        self.memory.channels()
    }

    /// The record of a channel, as far as this signer knows. It is empty for an unknown channel.
    pub fn known_state(&self, keys_id: &[u8; 32]) -> Arc<ChannelState> {
        self.memory.channel(keys_id)
    }

    /// The same, but `None` while a change waits for its commit, and so may still be undone.
    pub fn durable_state(&self, keys_id: &[u8; 32]) -> Option<Arc<ChannelState>> {
        self.memory.durable_channel(keys_id)
    }

    /// The record of a channel, including the changes of other signers. Never one that is not durable.
    pub fn state(&self, keys_id: &[u8; 32]) -> Result<Arc<ChannelState>, Error> {
        self.decide(|draft| Ok(Arc::new(draft.channel(keys_id).clone())))
    }

    /// Calls `read` with the records, as far as this signer knows. Works without the store, and so may miss the archived
    /// notes and lives of payments: ask for those with [`Self::decide`].
    pub fn look<T>(&self, read: impl FnOnce(&Draft<'_>) -> T) -> T {
        let fetched = self.cached();
        self.memory.look(|draft| {
            draft.provide(fetched);
            read(draft)
        })
    }

    /// The record of the node, as far as this signer knows. Never waits for the store.
    pub fn node(&self) -> Arc<NodeState> {
        self.memory.node()
    }

    /// Admits a request of the newest term, if it comes from the replica that announced that term. Another signer may
    /// have heard of a newer term less than a second ago; [`Self::decide`] knows it in any case.
    pub fn admit(&self, caller: &Identity, term: u64) -> Result<(), Error> {
        if self.node().term.admit(caller, term).is_ok() {
            return Ok(());
        }
        // A refusal needs records that are durable, and the newest.
        let admit = || self.decide(|draft| draft.node().term.admit(caller, term));
        match admit() {
            Err(_) if self.impairment().is_some() => {
                self.learn(caller, term)?;
                admit()
            }
            result => result,
        }
    }

    /// Takes a new term from any call of its leader. While nothing can be recorded, the signer that heard the
    /// announcement cannot tell the others.
    fn learn(&self, caller: &Identity, term: u64) -> Result<(), Error> {
        self.decide(|draft| {
            if draft.check_sound().is_err()
                && let Some(term) = draft.node().term.announce(caller, term)?
            {
                let node = draft.node().clone();
                draft.set_node(NodeState { term, ..node });
            }
            Ok(())
        })
    }

    /// Whether other signers may use the same guard.
    pub fn is_shared(&self) -> bool {
        self.store.is_shared()
    }

    pub fn listening(&self) -> &Listening {
        &self.listening
    }

    pub fn metrics(&self) -> &GuardMetrics {
        &self.metrics
    }

    pub fn channel_count(&self) -> usize {
        self.memory.channel_count()
    }

    /// Why the records cannot be trusted, if they cannot: the store has lost commits, or an old record was put back.
    pub fn impairment(&self) -> Option<String> {
        self.memory.damage()
    }

    /// Like [`Self::impairment`], and also tells of an [old copy](old_copy), which stays writable.
    pub fn unaccepted_loss(&self) -> Option<String> {
        let is_old = || self.look(|draft| old_copy::recorded(draft).held);
        self.impairment().or_else(|| is_old().then(|| "it is an old copy".to_owned()))
    }

    /// How often an operator has accepted that the guard lost records.
    pub fn accepted_losses(&self) -> u64 {
        loss::accepted(self.memory.head().0)
    }

    /// A proof of the newest commit. If the store loses that commit later, [`Self::show_mark`] notices. The mark is never
    /// older than one that was shown to this signer.
    pub fn mark(&self) -> Result<Vec<u8>, StoreError> {
        let (number, mac) = self.memory.head();
        self.sealer.seal(Kind::Mark, number, &mac)
    }

    /// The result changes when this signer learns of a new commit, and when an [impairment](Self::impairment) ends.
    pub fn commits(&self) -> watch::Receiver<()> {
        self.memory.commits()
    }

    /// Looks for the commit of a mark in the store. If it is missing, the guard is impaired. Ignores a mark of another
    /// node.
    pub fn show_mark(&self, mark: &[u8]) -> Result<(), Error> {
        match self.sealer.open::<Mac>(Kind::Mark, mark) {
            Ok(mark) => self.memory.show((mark.number, mark.content), STORE_TIMEOUT),
            Err(_) => Ok(()),
        }
    }

    /// Returns the details in a stretch of the journal, and the commit after which to continue, unless it is the end.
    pub fn details(&self, since_ms: u64, after: u64) -> Result<journal::Excerpt, Error> {
        self.catch_up()?;
        let head = self.memory.head().0;
        let _turn =
            self.searching.try_lock().ok_or_else(|| Error::unavailable("the journal, which is being searched"))?;
        let excerpt = journal::details(&*self.store, &self.sealer, since_ms, after)?;
        Ok(journal::Excerpt { last: excerpt.last.filter(|last| *last < head), ..excerpt })
    }

    /// Calls `each` for every entry of the journal after commit `since`. Fails at the first page that is not authentic.
    pub fn journal(&self, since: u64, each: impl FnMut(JournalEntry)) -> Result<JournalSummary, StoreError> {
        journal::read(&*self.store, &self.sealer, since, each)
    }
}

/// Waits for the writer of an embedded store, so that the store can be opened again.
impl Drop for Guard {
    fn drop(&mut self) {
        self.memory.end();
        if let Some(writer) = self.writer.take()
            && !self.store.is_shared()
        {
            // After a panic there is nothing to wait for.
            let _ = writer.join();
        }
    }
}
