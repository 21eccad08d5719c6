//! The records in memory, and the decisions that wait for their commit.
//!
//! A decision takes effect here at once, so that the next one sees it. If another signer was faster, all decisions that
//! are not durable are undone, and their callers decide again.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

use holdfast_ops::progress::{self, BEAT_INTERVAL};
use holdfast_proto::error::Error;
use holdfast_signer_rules::{bound::Bound, channel::ChannelState, guard_behind, node::NodeState, term::TermState};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::watch;

use super::{
    draft::Draft,
    journal::Entry,
    priority::Priorities,
    records::{Before, Record, Records},
    seal::Mark,
    store::Name,
};

/// The most refusals that the journal gets in each [`WINDOW`]. The rest is only counted, so that nobody can fill the disk
/// with them.
const REFUSALS: usize = 64;
const WINDOW: Duration = Duration::from_secs(10);

/// How long a reader gives way to a thread with priority. The status must come even if that waits for the store.
const READERS_WAIT: Duration = Duration::from_millis(500);

/// A decision without priority is abandoned after this time. Its caller has given up long before.
const LONGEST_DECISION: Duration = Duration::from_secs(30);

pub(super) struct Memory {
    state: Mutex<State>,
    /// Wakes the writer.
    work: Condvar,
    shared: bool,
    /// Not in `state`, whose lock is not fair.
    priorities: Mutex<Priorities>,
    /// Readers that no longer give way queue here, so that only one is ahead of a thread with priority.
    late_readers: Mutex<()>,
    /// Wakes the threads that have given way.
    turn: Condvar,
}

/// Ends a thread's priority, also after a panic.
struct Priority<'a>(&'a Memory, fn(&mut Priorities, ThreadId));

impl Drop for Priority<'_> {
    fn drop(&mut self) {
        let _state = self.0.lock();
        (self.1)(&mut self.0.priorities(), thread::current().id());
        self.0.turn.notify_all();
    }
}

struct State {
    records: Records,
    /// The time of each decision, in milliseconds since 1970.
    clock: Box<dyn Fn() -> u64 + Send>,
    longest_decision: Duration,
    next: Group,
    /// The group that the writer commits now, or tries to.
    writing: Option<Group>,
    refusals: Refusals,
    /// When the current [`WINDOW`] began, and how many refusals it has.
    window: (Instant, usize),
    /// The newest durable commit.
    head: Mark,
    /// Tells when `head` advances, or `damage` ends.
    commits: watch::Sender<()>,
    /// A commit that a mark proves. The writer looks for it in the store.
    shown: Option<Mark>,
    /// The store did not answer the last attempt, or has not answered for a long time.
    away: bool,
    /// Why the records cannot be trusted.
    damage: Option<String>,
    /// The last term that was announced while nothing could be recorded.
    announced: Option<TermState>,
    ended: bool,
}

/// Decisions that share one commit.
#[derive(Default)]
struct Group {
    before: Vec<Before>,
    changed: BTreeSet<Name>,
    entries: Vec<Entry>,
    /// Commit even if nothing changed.
    test: bool,
    /// A caller waits for the newest changes.
    read: bool,
    /// The refusals in this commit. If it fails, the next one gets them.
    refusals: Refusals,
    result: Arc<Pending>,
}

impl Group {
    fn writes(&self) -> bool {
        self.test || !self.changed.is_empty() || !self.entries.is_empty()
    }
}

/// Refusals that the journal does not have yet. Nobody waits for them.
#[derive(Clone, Default)]
struct Refusals {
    entries: Vec<Entry>,
    omitted: u64,
}

impl Refusals {
    fn add(&mut self, more: Self) {
        self.entries.extend(more.entries);
        self.omitted += more.omitted + self.entries.len().saturating_sub(REFUSALS) as u64;
        self.entries.truncate(REFUSALS);
    }
}

/// The result of a group, for everyone who waits for it.
#[derive(Default)]
struct Pending {
    result: Mutex<Option<Result<(), Undone>>>,
    done: Condvar,
}

/// Why a group's decisions are not confirmed.
#[derive(Clone, Debug)]
enum Undone {
    /// The records have changed: decide again. `caught_up` if the changes were read after the group was complete.
    Overtaken { caught_up: bool },
    /// The store did not answer. The decisions remain, and the writer tries again.
    Away(String),
}

impl Pending {
    fn set(&self, result: Result<(), Undone>) {
        *self.result.lock() = Some(result);
        self.done.notify_all();
    }

    /// Returns `None` after the deadline.
    fn wait(&self, deadline: Instant) -> Option<Result<(), Undone>> {
        let mut result = self.result.lock();
        while result.is_none() {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return None;
            }
            self.done.wait_for(&mut result, left);
        }
        result.clone()
    }
}

/// The writer's next task.
pub(super) enum Work {
    Commit {
        records: Vec<Record>,
        entries: Vec<Entry>,
        omitted: u64,
    },
    /// Read what other signers have changed.
    Read,
}

impl Memory {
    pub(super) fn new(records: Records, head: Mark, shared: bool) -> Self {
        let state = State {
            records,
            clock: Box::new(crate::clock::now_ms),
            longest_decision: LONGEST_DECISION,
            next: Group::default(),
            writing: None,
            refusals: Refusals::default(),
            window: (Instant::now(), 0),
            head,
            commits: watch::Sender::new(()),
            shown: None,
            away: false,
            damage: None,
            announced: None,
            ended: false,
        };
        Self {
            state: Mutex::new(state),
            work: Condvar::new(),
            shared,
            priorities: Mutex::default(),
            late_readers: Mutex::default(),
            turn: Condvar::new(),
        }
    }

    pub(super) fn round(&self) -> impl Sized {
        self.priorities().begin_round(thread::current().id());
        Priority(self, Priorities::end_round)
    }

    pub(super) fn with_priority<T>(&self, work: impl FnOnce() -> T) -> T {
        self.priorities().begin_use(thread::current().id(), Instant::now());
        let _priority = Priority(self, |priorities, thread| priorities.end_use(thread, Instant::now()));
        // The decision that is running must not use up this thread's patience.
        drop(self.lock());
        work()
    }

    pub(super) fn decide<T>(
        &self,
        patience: Duration,
        rules: impl Fn(&mut Draft<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + patience;
        loop {
            let (result, relies_on) = {
                let (mut guarded, has_turn) = self.lock_in_turn(deadline.saturating_duration_since(Instant::now()));
                if !has_turn {
                    return Err(Error::unavailable("the guard's store does not answer"));
                }
                let state = &mut *guarded;
                let limit = (!self.priorities().has_priority(thread::current().id())).then_some(state.longest_decision);
                let rules = |draft: &mut Draft<'_>| draft.within(limit, &rules);
                if let Some(why) = state.damage.clone() {
                    return state.decide_without_record(&why, rules);
                }
                if let (true, Some(writing)) = (state.away, &state.writing) {
                    // Wait for the next attempt first. Otherwise, decisions would pile up while callers repeat them.
                    let writing = Arc::clone(&writing.result);
                    drop(guarded);
                    self.work.notify_one();
                    if let Err(Undone::Away(why)) = self.wait(&writing, deadline) {
                        return Err(Error::unavailable(why));
                    }
                    continue;
                }
                let mut draft = Draft::new(&state.records, None, (state.clock)());
                let result = rules(&mut draft);
                let (records, entries) = draft.finish();
                if result.is_ok() {
                    state.apply(records, entries);
                }
                state.next.read |= self.shared;
                // A refusal, too, relies on records that must be durable, and the newest.
                let relies_on = match &state.writing {
                    _ if self.shared || state.next.writes() => &state.next,
                    Some(writing) => writing,
                    None => return result,
                };
                (result, Arc::clone(&relies_on.result))
            };
            self.work.notify_one();
            match self.wait(&relies_on, deadline) {
                Ok(()) => return result,
                Err(Undone::Overtaken { .. }) => {}
                Err(Undone::Away(why)) => return Err(Error::unavailable(why)),
            }
        }
    }

    /// Adds a refusal to the journal, without waiting for it.
    pub(super) fn enter(&self, entry: Entry) {
        let mut state = self.lock();
        if state.window.0.elapsed() > WINDOW {
            state.window = (Instant::now(), 0);
        }
        state.window.1 += 1;
        let refusal = match state.window.1 > REFUSALS {
            true => Refusals { entries: vec![], omitted: 1 },
            false => Refusals { entries: vec![entry], omitted: 0 },
        };
        state.refusals.add(refusal);
        drop(state);
        self.work.notify_one();
    }

    pub(super) fn catch_up(&self, patience: Duration) -> Result<(), Error> {
        let nothing_waits = |state: &State| !state.next.writes() && state.writing.is_none();
        if !self.shared && nothing_waits(&self.lock()) {
            return Ok(());
        }
        self.wait_for(patience, |_| ())
    }

    pub(super) fn test(&self, patience: Duration) -> Result<(), Error> {
        self.wait_for(patience, |state| state.next.test = true)
    }

    /// Looks in the store for a commit that a mark proves.
    pub(super) fn show(&self, mark: Mark, patience: Duration) -> Result<(), Error> {
        if mark == self.head() {
            return Ok(());
        }
        self.wait_for(patience, |state| {
            if state.shown.is_none_or(|shown| shown.0 < mark.0) {
                state.shown = Some(mark);
            }
        })
    }

    /// Waits until everything decided so far is durable, and until the store was read. `prepare` may run more than once.
    fn wait_for(&self, patience: Duration, prepare: impl Fn(&mut State)) -> Result<(), Error> {
        let deadline = Instant::now() + patience;
        loop {
            let result = {
                let mut state = self.lock();
                prepare(&mut state);
                state.next.read = true;
                Arc::clone(&state.next.result)
            };
            self.work.notify_one();
            match self.wait(&result, deadline) {
                Ok(()) | Err(Undone::Overtaken { caught_up: true }) => return Ok(()),
                Err(Undone::Overtaken { caught_up: false }) => {}
                Err(Undone::Away(why)) => return Err(Error::unavailable(why)),
            }
        }
    }

    fn wait(&self, pending: &Pending, deadline: Instant) -> Result<(), Undone> {
        pending.wait(deadline).unwrap_or_else(|| {
            self.lock().away = true;
            Err(Undone::Away("the guard's store does not answer".into()))
        })
    }

    pub(super) fn channel(&self, keys_id: &[u8; 32]) -> Arc<ChannelState> {
        self.lock().records.channel(keys_id).cloned().unwrap_or_default()
    }

    pub(super) fn channels(&self) -> Vec<([u8; 32], Arc<ChannelState>)> {
        let records = &self.lock().records;
        let shared = |keys_id| Some((keys_id, Arc::clone(records.channel(&keys_id)?)));
        Draft::new(records, None, 0).channels().filter_map(|(keys_id, _)| shared(keys_id)).collect()
    }

    pub(super) fn durable_channel(&self, keys_id: &[u8; 32]) -> Option<Arc<ChannelState>> {
        let (state, name) = (self.lock(), Name::Channel(*keys_id));
        let is_pending = state.writing.iter().chain([&state.next]).any(|group| group.changed.contains(&name));
        state.records.channel(keys_id).filter(|_| !is_pending).cloned()
    }

    pub(super) fn look<T>(&self, read: impl FnOnce(&mut Draft<'_>) -> T) -> T {
        let (mut state, has_turn) = self.lock_in_turn(READERS_WAIT);
        let _queue;
        if !has_turn {
            drop(state);
            _queue = self.late_readers.lock();
            state = self.lock();
        }
        read(&mut Draft::new(&state.records, None, (state.clock)()))
    }

    pub(super) fn set_clock(&self, clock: Box<dyn Fn() -> u64 + Send>) {
        self.lock().clock = clock;
    }

    #[cfg(test)]
    pub(super) fn set_longest_decision(&self, longest: Duration) {
        self.lock().longest_decision = longest;
    }

    pub(super) fn set_bound(&self, bound: Bound) {
        self.lock().records.bound = bound;
    }

    pub(super) fn set_daily_orders(&self, daily_orders_sat: BTreeMap<String, u64>) {
        self.lock().records.daily_orders_sat = Arc::new(daily_orders_sat);
    }

    pub(super) fn node(&self) -> Arc<NodeState> {
        Arc::clone(&self.lock().records.node)
    }

    pub(super) fn channel_count(&self) -> usize {
        self.lock().records.channel_count()
    }

    pub(super) fn head(&self) -> Mark {
        self.lock().head
    }

    pub(super) fn commits(&self) -> watch::Receiver<()> {
        self.lock().commits.subscribe()
    }

    pub(super) fn damage(&self) -> Option<String> {
        self.lock().damage.clone()
    }

    pub(super) fn end(&self) {
        self.lock().ended = true;
        self.work.notify_all();
    }

    /// Gives way to threads with priority, and returns whether they were done in time.
    fn lock_in_turn(&self, patience: Duration) -> (MutexGuard<'_, State>, bool) {
        let must_wait = |_: &mut State| self.priorities().must_wait(thread::current().id(), Instant::now());
        let mut state = self.lock();
        // After a timeout, the wait does not check its condition again.
        let is_late = self.turn.wait_while_for(&mut state, must_wait, patience).timed_out() && must_wait(&mut state);
        (state, !is_late)
    }

    pub(super) fn priorities(&self) -> MutexGuard<'_, Priorities> {
        self.priorities.lock()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic in `rules` happens before any change.
        self.state.lock()
    }
}

/// The writer's side.
impl Memory {
    /// Waits for work. Returns `Read` after `idle`, and `None` when the guard is dropped.
    pub(super) fn take(&self, idle: Option<Duration>) -> Option<Work> {
        let mut state = self.lock();
        let began = Instant::now();
        let mut idled = false;
        loop {
            progress::beat();
            // Never extend a damaged history: it would soon look as long as the one that was lost.
            let commits = state.damage.is_none() && (state.next.writes() || !state.refusals.entries.is_empty());
            if commits || state.next.read || idled {
                return Some(state.start(commits));
            }
            if state.ended {
                return None;
            }
            // After damage, each poll reads every record.
            let idle = idle.map(|idle| if state.damage.is_some() { 10 * idle } else { idle });
            let left = idle.map_or(Duration::MAX, |idle| idle.saturating_sub(began.elapsed()));
            self.work.wait_for(&mut state, left.min(BEAT_INTERVAL));
            idled = idle.is_some_and(|idle| began.elapsed() >= idle);
        }
    }

    /// The group that was taken is durable with this commit.
    pub(super) fn committed(&self, head: Mark) {
        let mut state = self.lock();
        state.advance(head);
        state.finish();
    }

    /// The store has the records that the group relies on, and no newer ones.
    pub(super) fn confirmed(&self) {
        self.lock().finish();
    }

    /// Loads records that other signers have changed, or all records. All decisions that are not durable are made
    /// again.
    pub(super) fn overtaken(&self, head: Mark, records: Vec<Record>, all: bool) {
        let mut guarded = self.lock();
        let state = &mut *guarded;
        state.undo();
        let now_ms = (state.clock)();
        records.iter().for_each(|record| state.records.hear(record, now_ms));
        if all {
            state.records.clear();
        }
        records.into_iter().for_each(|record| drop(state.records.set(record)));
        state.advance(head);
        state.recover();
    }

    /// Marks the records as untrusted, so that no waiting request is decided by them.
    pub(super) fn damaged(&self, why: String) {
        let mut state = self.lock();
        state.undo();
        if state.damage.as_ref() != Some(&why) {
            tracing::error!(why, "the guard's records cannot be trusted: signing only to recover our funds");
        }
        state.damage = Some(why);
        state.keep_announced();
    }

    pub(super) fn shown(&self) -> Option<Mark> {
        self.lock().shown
    }

    /// The store has the commit that was shown.
    pub(super) fn found(&self, mark: Mark) {
        let mut state = self.lock();
        if state.shown == Some(mark) {
            state.shown = None;
        }
        state.advance(mark);
    }

    /// The store did not answer. Every waiting caller gets this error. Returns true when it is time to try again, and
    /// false when the guard is dropped.
    pub(super) fn failed(&self, why: &str, pause: Duration) -> bool {
        // An outage is no hang, and a restart could lose the records that a broken disk lacks.
        progress::beat();
        let mut state = self.lock();
        state.away = true;
        let State { next, writing, .. } = &mut *state;
        for group in writing.iter_mut().chain([next]) {
            mem::take(&mut group.result).set(Err(Undone::Away(why.to_owned())));
        }
        if !state.ended {
            self.work.wait_for(&mut state, pause);
        }
        !state.ended
    }
}

impl State {
    fn apply(&mut self, records: Vec<Record>, entries: Vec<Entry>) {
        for record in records {
            self.next.changed.insert(record.name());
            let before = self.records.set(record);
            self.next.before.push(before);
        }
        self.next.entries.extend(entries);
    }

    /// Hands the next group to the writer.
    fn start(&mut self, commits: bool) -> Work {
        let mut group = mem::take(&mut self.next);
        let work = match commits {
            false => Work::Read,
            true => {
                group.refusals = mem::take(&mut self.refusals);
                let Refusals { entries, omitted } = group.refusals.clone();
                Work::Commit {
                    records: group.changed.iter().filter_map(|name| self.records.get(name)).collect(),
                    entries: [mem::take(&mut group.entries), entries].concat(),
                    omitted,
                }
            }
        };
        self.writing = Some(group);
        work
    }

    fn finish(&mut self) {
        self.recover();
        self.away = false;
        if let Some(group) = self.writing.take() {
            group.result.set(Ok(()));
        }
    }

    /// Undoes every decision that is not durable, the latest first.
    fn undo(&mut self) {
        self.away = false;
        let next = mem::take(&mut self.next);
        let writing = self.writing.take();
        for (group, caught_up) in [(Some(next), false), (writing, true)] {
            let Some(group) = group else { continue };
            group.before.into_iter().rev().for_each(|before| self.records.restore(before));
            self.refusals.add(group.refusals);
            group.result.set(Err(Undone::Overtaken { caught_up }));
        }
    }

    fn advance(&mut self, head: Mark) {
        if head.0 > self.head.0 {
            self.head = head;
            self.commits.send_replace(());
        }
    }

    fn recover(&mut self) {
        if self.damage.take().is_some() {
            tracing::info!("the guard's records are complete again");
            self.commits.send_replace(());
        }
        self.keep_announced();
    }

    /// Keeps a term that was announced while nothing could be recorded, and records it as soon as that is possible.
    fn keep_announced(&mut self) {
        let node = &self.records.node;
        let Some(term) = self.announced.clone().filter(|term| term.newest > node.term.newest) else { return };
        let record = Record::Node(Arc::new(NodeState { term, ..(**node).clone() }));
        match self.damage {
            Some(_) => drop(self.records.set(record)),
            None => self.apply(vec![record], vec![]),
        }
    }

    /// Decides a request while nothing can be recorded.
    fn decide_without_record<T>(
        &mut self,
        why: &str,
        rules: impl Fn(&mut Draft<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut draft = Draft::new(&self.records, Some(why), (self.clock)());
        let result = rules(&mut draft)?;
        let (records, entries) = draft.finish();
        match &records[..] {
            [] => {}
            // Without a leader, nobody could claim our funds.
            [Record::Node(node)] if **node == NodeState { term: node.term.clone(), ..(*self.records.node).clone() } => {
                self.announced = Some(node.term.clone());
                self.keep_announced();
            }
            _ => guard_behind::check(Some(why))?,
        }
        for Entry { caller, call, subject, .. } in entries {
            tracing::warn!(caller, call, %subject, "answered without an entry in the journal");
        }
        Ok(result)
    }
}
