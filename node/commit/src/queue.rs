//! The ordered buffer in front of the store, and the mutex around changes that must be committed together.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use bitcoin::Transaction;
use futures::FutureExt;
use holdfast_model::{Effect, KvKey, KvWrite, MonitorWrite, Snapshot, storable};
use holdfast_signer_client::{Ask, Steps};
use lightning::ln::types::ChannelId;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, watch},
    time,
};
use tracing::Span;

use super::{
    close_records::{CloseRecordError, CloseRecords},
    close_watch::MissedEvents,
    incoming::IncomingHtlcs,
    linger::Linger,
    penalties::LeastPenalties,
    unrevoked::UnrevokedHtlcs,
    update_counts::UpdateCounts,
    used_ids::UsedIds,
    written_rows::WrittenRows,
};

/// How long the row of a successful payment waits for its channel's next commit. A nearby peer answers sooner.
const SOON: Duration = Duration::from_millis(50);

/// Collects everything that a commit must write, and everything that must wait for one.
///
/// Pushing never blocks on IO and never fails, because LDK pushes while it holds locks.
pub struct CommitQueue {
    pending: Mutex<Pending>,
    close_records: CloseRecords,
    /// Held while state and the effects pushed for it change together, and while a commit is taken and encoded.
    state: Mutex<()>,
    /// Held while messages that have left the channel manager are completed, however long the signer is unavailable.
    leaving: Mutex<()>,
    wake: Notify,
    /// Notified when the pending changes get a deadline.
    scheduled: Notify,
    committed: watch::Sender<u64>,
    /// The last commit whose monitor updates LDK was told about.
    acknowledged: watch::Sender<u64>,
    /// The span of the last traced commit, until everything that waited for it is done.
    followed: Mutex<Option<Span>>,
    /// The commit loop sets it, unless the channels' keys are in this process.
    pub(super) signer: OnceLock<Arc<Steps>>,
    pub incoming: IncomingHtlcs,
    pub unrevoked: UnrevokedHtlcs,
    pub update_counts: UpdateCounts,
    pub used_ids: UsedIds,
    pub least_penalties: LeastPenalties,
    pub missed_events: MissedEvents,
    pub written_rows: WrittenRows,
}

/// Proof that this thread holds the commit mutex, so that no commit is taken meanwhile. All that changes under one lock is
/// committed together, or not at all.
///
/// A function that relies on this takes a reference to it. You get one from [`CommitQueue::with_state`]. It is not `Send`,
/// so a spawned task cannot keep it across an `await`.
pub struct CommitLock<'a> {
    _guard: MutexGuard<'a, ()>,
}

#[cfg(any(test, feature = "testing"))]
impl CommitLock<'static> {
    /// For the unit tests of parts that have no commit loop.
    pub fn for_test() -> Self {
        let mutex: &Mutex<()> = Box::leak(Box::new(Mutex::new(())));
        Self { _guard: mutex.lock() }
    }
}

/// Everything that waits for the next commit, in the order in which it was pushed.
#[derive(Default)]
pub struct Pending {
    pub monitors: Vec<MonitorWrite>,
    /// They go to the store after the commit.
    pub snapshots: Vec<Snapshot>,
    /// The last block that the monitors got in this term. A snapshot needs its header, and they keep only its hash.
    pub block: Option<bitcoin::block::Header>,
    /// Monitor updates that LDK wants acknowledged once they are durable.
    pub acks: Vec<(ChannelId, u64)>,
    /// Updates that need not be durable before LDK continues.
    pub revocations: Vec<(ChannelId, u64)>,
    /// The requests that LDK will send to the signer after the acknowledgements.
    pub asks: Vec<Ask>,
    /// See [`CommitQueue::take_updated`].
    pub updated: bool,
    pub updated_at: Option<Instant>,
    /// A commit is due as soon as LDK's events are handled.
    pub awaits_events: bool,
    /// Whether a caller waits for the next commit.
    is_awaited: bool,
    /// A commit is due at this time, unless one comes before.
    deadline: Option<time::Instant>,
    pub kv: Vec<KvWrite>,
    pub effects: Vec<Effect>,
    /// How many of the effects depend on nothing in the channel manager.
    stateless: usize,
    /// Transactions to broadcast. A package is one transaction, or a parent and the child that pays for it.
    pub packages: Vec<Vec<Transaction>>,
    /// Records of cooperative closes. They must be committed no later than LDK forgets the channel.
    pub closes: Vec<KvWrite>,
    /// The spans of the calls that wait for the commit.
    pub spans: Vec<Span>,
    /// How many messages were held back since the start. The next commit covers them all.
    pub held: u64,
    /// How many of those messages a commit has covered.
    released: u64,
    /// How many commits were begun since the start.
    taken: u64,
    linger: Linger,
}

impl Default for CommitQueue {
    fn default() -> Self {
        Self {
            pending: Mutex::default(),
            close_records: CloseRecords::default(),
            state: Mutex::default(),
            leaving: Mutex::default(),
            wake: Notify::new(),
            scheduled: Notify::new(),
            committed: watch::Sender::new(0),
            acknowledged: watch::Sender::new(0),
            followed: Mutex::default(),
            signer: OnceLock::new(),
            incoming: IncomingHtlcs::default(),
            unrevoked: UnrevokedHtlcs::default(),
            update_counts: UpdateCounts::default(),
            used_ids: UsedIds::default(),
            least_penalties: LeastPenalties::default(),
            missed_events: MissedEvents::default(),
            written_rows: WrittenRows::default(),
        }
    }
}

impl CommitQueue {
    /// `kv` is the store's content at the start.
    pub fn load(kv: &HashMap<KvKey, Vec<u8>>) -> Result<Self, CloseRecordError> {
        Ok(Self {
            close_records: CloseRecords::load(kv)?,
            least_penalties: LeastPenalties::load(kv),
            ..Self::default()
        })
    }

    /// The signer's client, whose facts are part of each commit.
    pub fn signer(&self) -> Option<&Steps> {
        self.signer.get().map(Arc::as_ref)
    }

    /// The channels that are closing cooperatively.
    pub fn close_records(&self) -> &CloseRecords {
        &self.close_records
    }

    /// Records a cooperative close and the fee rate that the operator chose, so that the next leader continues the
    /// close.
    pub fn begin_close(&self, channel_id: ChannelId, feerate: Option<u32>) {
        if let Some(write) = self.close_records.begin(channel_id, feerate) {
            self.pending().closes.push(write);
            self.wake();
        }
    }

    /// Broadcasts unconfirmed closing transactions again. They may have been committed and never sent, or have fallen out
    /// of the mempool.
    pub fn rebroadcast_closes(&self) {
        let packages = self.close_records.transactions().into_iter().map(|tx| vec![tx]);
        self.pending().packages.extend(packages);
        self.wake();
    }

    /// Adds a row for operators to the next commit. Drops a row that Postgres cannot hold: it would block this batch,
    /// and every later one that repeats it.
    pub fn effect(&self, effect: Effect) {
        self.stage(effect);
        self.wake();
    }

    /// Like [`Self::effect`], but requests no commit. The next one comes within a second.
    pub fn stage(&self, effect: Effect) {
        self.add_effect(effect, false);
    }

    /// Like [`Self::effect`], for a row that a channel's next step is about to commit anyway. It gets a commit of its own
    /// only if none has begun after [`SOON`], so a silent peer cannot hold it back.
    pub fn effect_soon(&self, effect: Effect) {
        self.stage(effect);
        let mut pending = self.pending();
        if pending.deadline.is_none() {
            pending.deadline = Some(time::Instant::now() + SOON);
            self.scheduled.notify_one();
        }
    }

    /// Like [`Self::effect`], for a row that depends on nothing in the channel manager, which is costly to encode.
    pub fn stateless_effect(&self, effect: Effect) {
        self.add_effect(effect, true);
        self.wake();
    }

    fn add_effect(&self, effect: Effect, is_stateless: bool) {
        if let Err(why) = storable(&effect) {
            tracing::error!(why, "dropped a row that the database cannot hold");
            return;
        }
        let mut pending = self.pending();
        pending.effects.push(effect);
        pending.stateless += usize::from(is_stateless);
    }

    pub fn kv(&self, write: KvWrite) {
        self.pending().kv.push(write);
        self.wake();
    }

    /// Runs `change` between two commits, so that the node's state and the effects pushed for it are committed together or
    /// not at all. LDK's events and all calls that change the node run in here. A change that nothing waits for is committed
    /// with the next one.
    ///
    /// Not reentrant. `change` must not call the hub: a thread that holds its locks may be waiting for this mutex.
    pub fn with_state<R>(&self, change: impl FnOnce(&CommitLock<'_>) -> R) -> R {
        let locked = self.lock_state();
        let result = change(&locked);
        let span = Span::current();
        if !span.is_none() {
            self.pending().spans.push(span);
        }
        result
    }

    /// Waits until everything that happened before this call is durable. Returns false if the commit loop has ended, so
    /// that it never will be.
    pub fn committed(&self) -> impl Future<Output = bool> + Send + use<> {
        self.reached(&self.committed)
    }

    /// Waits until the commit with this number is durable. Unlike [`Self::committed`], this requests none.
    pub async fn durable(&self, commit: u64) {
        // Fails only if the queue is dropped.
        let _ = self.committed.subscribe().wait_for(|done| *done >= commit).await;
    }

    /// Like [`Self::committed`], and waits until LDK may continue as well, which takes as long as the signer is
    /// unavailable.
    pub fn acknowledged(&self) -> impl Future<Output = bool> + Send + 'static {
        self.reached(&self.acknowledged)
    }

    fn reached(&self, commits: &watch::Sender<u64>) -> impl Future<Output = bool> + Send + use<> {
        // Whatever earlier commits have not covered, the next one does.
        let ticket = self.next_commit();
        self.pending().is_awaited = true;
        let mut commits = commits.subscribe();
        self.wake();
        async move { commits.wait_for(|done| *done >= ticket).await.is_ok() }
    }

    /// The number of the commit that covers everything pushed so far.
    pub fn next_commit(&self) -> u64 {
        self.pending().taken + 1
    }

    /// Whether LDK has updated a monitor since the last call.
    pub fn take_updated(&self) -> bool {
        std::mem::take(&mut self.pending().updated)
    }

    /// Whether a channel has changed in the last second.
    pub fn has_traffic(&self) -> bool {
        self.pending().updated_at.is_some_and(|at| at.elapsed() < Duration::from_secs(1))
    }

    /// How many commits are done.
    pub fn commits(&self) -> u64 {
        *self.committed.borrow()
    }

    /// Requests a commit now, because something waits for it.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Requests the commit that has waited for LDK's events, if there is one.
    pub fn events_handled(&self) {
        if self.pending().awaits_events {
            self.wake();
        }
    }

    /// Completes when there may be something to commit.
    pub async fn woken(&self) {
        tokio::select! {
            biased;
            () = self.wake.notified() => {}
            () = self.deadline_passed() => {}
        }
    }

    async fn deadline_passed(&self) {
        loop {
            let deadline = self.pending().deadline;
            match deadline {
                Some(deadline) => return time::sleep_until(deadline).await,
                None => self.scheduled.notified().await,
            }
        }
    }

    /// Forgets the requests for a commit. The one that is about to be taken serves them all.
    pub(super) fn clear_wake(&self) {
        self.wake.notified().now_or_never();
    }

    /// How long a payment may wait if that saves work. Zero unless many run at once.
    pub fn linger_time(&self) -> Duration {
        self.pending().linger.time()
    }

    /// Waits for more rows, unless something is urgent. The last commit began at `since`.
    pub(super) async fn linger(&self, since: time::Instant) {
        self.wait_until(since + self.linger_time(), Pending::is_urgent).await;
    }

    /// Waits until a caller waits for a commit, or until `latest`.
    pub(super) async fn until_awaited(&self, latest: time::Instant) {
        self.wait_until(latest, |pending| pending.is_awaited).await;
    }

    async fn wait_until(&self, until: time::Instant, is_due: fn(&Pending) -> bool) {
        while time::Instant::now() < until && !is_due(&self.pending()) {
            let _ = time::timeout_at(until, self.wake.notified()).await;
        }
    }

    pub fn lock_state(&self) -> CommitLock<'_> {
        CommitLock { _guard: self.state.lock() }
    }

    /// Held while messages are completed. Lock it to wait until they have left.
    pub fn lock_leaving(&self) -> MutexGuard<'_, ()> {
        self.leaving.lock()
    }

    pub fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock()
    }

    /// Releases held messages, and returns whether there were any.
    pub fn release_messages(&self, through: u64) -> bool {
        let released = &mut self.pending().released;
        let any = *released < through;
        *released = through.max(*released);
        any
    }

    pub(crate) fn released_messages(&self) -> u64 {
        self.pending().released
    }

    /// From now on, the handling of events and the fetching of messages belong to this commit's trace: that is when LDK
    /// signs and sends.
    pub fn follow(&self, commit: &Span) {
        if !commit.is_none() {
            *self.followed.lock() = Some(commit.clone());
        }
    }

    /// The span for handling events and fetching messages.
    pub fn followed(&self) -> Span {
        self.followed.lock().clone().unwrap_or_else(Span::none)
    }

    /// Ends the tracing for `commit`, because everything that waited for it is done.
    pub fn follow_no_more(&self, commit: &Span) {
        let mut followed = self.followed.lock();
        followed.take_if(|followed| followed.id() == commit.id());
    }

    pub fn mark_committed(&self, commit: u64) {
        self.committed.send_replace(commit);
    }

    pub(crate) fn mark_acknowledged(&self, commit: u64) {
        self.acknowledged.send_replace(commit);
    }
}

impl Pending {
    pub(crate) fn add_monitor(&mut self, write: MonitorWrite, ack: Option<(ChannelId, u64)>, asks: Vec<Ask>) {
        self.monitors.push(write);
        self.acks.extend(ack);
        self.asks.extend(asks);
    }

    /// Counts a held message and returns its number.
    pub(crate) fn hold_message(&mut self) -> u64 {
        self.held += 1;
        self.held
    }

    /// Takes everything, and numbers the commit.
    pub fn take(&mut self) -> (u64, Pending) {
        self.taken += 1;
        self.linger.note(&self.effects);
        // A snapshot must not replace a full write that came after it.
        for write in &self.monitors {
            if let MonitorWrite::Full { key, .. } | MonitorWrite::Archive { key } = write {
                self.snapshots.retain(|snapshot| snapshot.key != *key);
            }
        }
        let taken = Pending {
            updated: false,
            updated_at: None,
            monitors: mem::take(&mut self.monitors),
            snapshots: mem::take(&mut self.snapshots),
            block: None,
            stateless: mem::take(&mut self.stateless),
            acks: mem::take(&mut self.acks),
            asks: mem::take(&mut self.asks),
            awaits_events: mem::take(&mut self.awaits_events),
            is_awaited: mem::take(&mut self.is_awaited),
            deadline: self.deadline.take(),
            // They wait for no commit.
            revocations: vec![],
            kv: mem::take(&mut self.kv),
            effects: mem::take(&mut self.effects),
            packages: mem::take(&mut self.packages),
            closes: mem::take(&mut self.closes),
            spans: mem::take(&mut self.spans),
            held: self.held,
            released: self.released,
            taken: self.taken,
            linger: self.linger,
        };
        (self.taken, taken)
    }

    /// Whether a channel, a peer or a transaction waits for the commit.
    fn is_urgent(&self) -> bool {
        !self.acks.is_empty() || !self.packages.is_empty() || self.held > self.released
    }

    /// Whether the batch must include the channel manager. Key-value records do not need it.
    pub(crate) fn needs_manager(&self) -> bool {
        self.changes() > 0 || !self.packages.is_empty() || !self.snapshots.is_empty() || self.held > self.released
    }

    /// The number of writes that come from LDK's work.
    pub fn changes(&self) -> usize {
        self.monitors.len() + self.effects.len() - self.stateless
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_model::{Direction, PaymentChange, PaymentKind, PaymentStatus};

    #[test]
    fn events_request_a_commit_only_if_one_waits_for_them() {
        let queue = CommitQueue::default();
        let requests = || {
            queue.events_handled();
            queue.woken().now_or_never().is_some()
        };
        queue.pending().awaits_events = true;
        assert!(requests());
        queue.pending().take();
        assert!(!requests());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_loop_meets_the_deadline_of_the_first_row_and_a_commit_clears_it() {
        let queue = CommitQueue::default();
        let began = time::Instant::now();
        let rows = async {
            for _ in 0..2 {
                time::sleep(Duration::from_millis(10)).await;
                queue.effect_soon(Effect::CommitsLost);
            }
        };
        let is_woken = async || time::timeout(Duration::from_secs(1), queue.woken()).await.is_ok();
        assert!(tokio::join!(is_woken(), rows).0);
        assert_eq!(began.elapsed(), Duration::from_millis(60));
        queue.pending().take();
        assert!(!is_woken().await);
    }

    #[test]
    fn only_stateless_rows_are_committed_without_the_manager() {
        let queue = CommitQueue::default();
        queue.stateless_effect(Effect::CommitsLost);
        assert!(!queue.pending().take().1.needs_manager());
        queue.effect(Effect::CommitsLost);
        queue.stateless_effect(Effect::CommitsLost);
        assert!(queue.pending().take().1.needs_manager());
    }

    #[test]
    fn a_snapshot_needs_the_manager_and_yields_to_a_full_write() {
        let [closed, open] = [1, 2].map(|byte| holdfast_model::MonitorKey([byte; 32]));
        let snapshots = [closed, open].map(|key| Snapshot { key, update_id: 7, fold: Box::new(|_| None) }).into();
        let mut pending = Pending { snapshots, ..Pending::default() };
        assert!(pending.needs_manager());
        pending.monitors.push(MonitorWrite::Full { key: closed, update_id: 7, bytes: vec![] });
        pending.monitors.push(MonitorWrite::Update { key: open, update_id: 8, bytes: vec![] });
        assert_eq!(pending.take().1.snapshots.iter().map(|snapshot| snapshot.key).collect::<Vec<_>>(), [open]);
    }

    #[test]
    fn a_row_that_postgres_cannot_hold_does_not_block_the_others() {
        let queue = CommitQueue::default();
        let row = |amount_msat| {
            let row = PaymentChange::of_hash([1; 32], Direction::Inbound, PaymentKind::Bolt11, PaymentStatus::Pending);
            Effect::Payment(PaymentChange { amount_msat: Some(amount_msat), ..row })
        };
        for amount_msat in [1, 10_000_000_000_000_000_000, 2] {
            queue.effect(row(amount_msat));
        }
        assert_eq!(queue.pending().effects, [row(1), row(2)]);
    }
}
