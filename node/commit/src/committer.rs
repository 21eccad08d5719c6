//! The commit loop: takes the pending changes, writes them in one batch with the channel manager, and only then releases
//! what depends on them.
//!
//! A batch is put together in this order ([`Committer::take_and_encode`]):
//!
//! 1. **Take the monitor writes.** LDK force-closes a channel if it loads a monitor that is newer than the manager.
//! 2. **Encode the manager.** So it knows each of these writes as in flight, and can replay every difference after a
//!    restart.
//! 3. **Read the signer's [facts](Steps)**: the steps that LDK has verified and the signer may not know yet. Monitors
//!    and manager contain nothing that LDK had not verified before, so the next leader can tell the signer all that it
//!    missed. An extra fact is harmless, because the signer may be a step ahead. The monitor writes complete the facts,
//!    because LDK lists the HTLCs that are too small for an output only there.
//!
//! Nothing that depends on a state leaves before the state is durable (P2):
//!
//! 4. **Release** [held messages](super::held_messages), transactions and answers to operators.
//! 5. **Fetch** from the signer, with one call, the secrets and signatures that LDK will ask for next.
//! 6. **Acknowledge** the monitor updates. Only then does LDK use those answers, and send HTLC messages.
//!
//! The last two run concurrently with the next commits, because the signer may be slow or unavailable.

use std::{
    collections::{HashMap, HashSet},
    iter, mem,
    ops::Deref,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use bitcoin::{Transaction, Txid, consensus};
use holdfast_model::{Batch, CommitError, Effect, KvKey, KvWrite, Snapshot, Store};
use holdfast_ops::{progress, tick};
use holdfast_signer_client::{Ask, Steps};
use lightning::{
    chain::{
        self,
        chaininterface::{BroadcasterInterface, FeeEstimator},
        chainmonitor::{ChainMonitor, Persist},
    },
    ln::{channelmanager::AChannelManager, types::ChannelId},
    sign::{EntropySource, ecdsa::EcdsaChannelSigner},
    util::logger::Logger,
};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use tracing::{Instrument, Span};

use super::{encode::encode_over, interval::Interval, queue::CommitQueue, trace, upcoming::tell_outcomes};

#[cfg(doc)]
use holdfast_signer_client::RemoteKeys;

/// The steps of a commit. They are separate so that a test can crash between any two.
pub struct Committer<M> {
    queue: Arc<CommitQueue>,
    machine: M,
    /// Transactions that have a row already. LDK broadcasts unconfirmed ones again and again.
    recorded: Mutex<HashSet<Txid>>,
    /// The facts in the newest batch. Unknown before the first.
    facts: Mutex<Option<Vec<u8>>>,
    /// The last encoding of the manager. The next one overwrites it, because freeing memory means wiping it.
    buffer: Mutex<Vec<u8>>,
    encoding_seconds: Counter<f64>,
}

/// The commit loop's interface to the rest of the node.
pub trait Machine: Send + Sync {
    /// Whether the manager has changed since the last call.
    fn take_needs_persistence(&self) -> bool;
    /// Replaces the content of `buffer` with the manager's encoding.
    fn encode_manager(&self, buffer: Vec<u8>) -> Vec<u8>;
    /// The facts that LDK has verified and the signer may not know; see [`Steps::facts`].
    fn facts(&self, asks: &[Ask]) -> Vec<u8>;
    /// Fetches the signer's answers that LDK will need; see [`Steps::fetch`]. Blocks while the signer is unavailable.
    fn fetch(&self, asks: &[Ask]);
    /// The signer's client, for those who feed the commit queue.
    fn signer(&self) -> Option<Arc<Steps>> {
        None
    }
    /// Tells LDK that a monitor update is durable.
    fn monitor_updated(&self, channel_id: ChannelId, update_id: u64);
    /// Broadcasts a transaction, or a parent with the child that pays for it. Must not wait for the network.
    fn send_package(&self, package: Vec<Transaction>);
    /// Makes the hub fetch the messages that may go out now.
    fn process_messages(&self);
}

/// A commit that has begun, and that is not durable yet.
#[derive(Debug)]
pub struct Taken {
    pub batch: Batch,
    packages: Vec<Vec<Transaction>>,
    messages_through: u64,
    /// They go to the store after the batch.
    pub snapshots: Vec<Snapshot>,
    changes: usize,
    pub updates: Updates,
}

/// The monitor updates of a commit. LDK waits until it hears that they are durable.
#[derive(Debug)]
pub struct Updates {
    /// The commit's number.
    commit: u64,
    acks: Vec<(ChannelId, u64)>,
    asks: Vec<Ask>,
    /// The commit, in the traces of the calls that wait for it.
    span: Span,
}

impl Taken {
    /// Whether there is nothing to write and nothing to release.
    pub fn is_empty(&self) -> bool {
        self.batch.is_empty() && self.updates.acks.is_empty() && self.packages.is_empty()
    }
}

impl<M: Machine> Committer<M> {
    pub fn new(queue: Arc<CommitQueue>, machine: M) -> Self {
        if let Some(signer) = machine.signer() {
            queue.signer.get_or_init(|| signer);
        }
        Self {
            queue,
            machine,
            recorded: Mutex::default(),
            facts: Mutex::default(),
            buffer: Mutex::default(),
            encoding_seconds: Counter::default(),
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Time that LDK took to encode the channel manager, during which it did nothing else";
        registry.register("manager_encoding_seconds", help, self.encoding_seconds.clone());
    }

    pub fn queue(&self) -> &Arc<CommitQueue> {
        &self.queue
    }

    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Puts a batch together from all pending changes. The module's documentation explains the order.
    pub fn take_and_encode(&self) -> Taken {
        let _state = self.queue.lock_state();
        self.queue.clear_wake();
        let changed = self.machine.take_needs_persistence();
        let (number, mut taken) = self.queue.pending().take();
        let began = Instant::now();
        let manager =
            (changed || taken.needs_manager()).then(|| self.machine.encode_manager(mem::take(&mut self.buffer())));
        self.encoding_seconds.inc_by(began.elapsed().as_secs_f64());

        let changes = taken.changes();
        let mut batch = Batch { manager, monitors: taken.monitors, kv: taken.kv, effects: taken.effects };
        batch.kv.extend(taken.closes);
        if batch.manager.is_some() {
            // If a close completed in between, the manager has forgotten the channel, so its record must be in this batch.
            // A record of a channel that the manager still has is harmless.
            batch.kv.append(&mut self.queue.pending().closes);
        }
        let mut recorded = self.recorded.lock();
        for tx in taken.packages.iter().flatten() {
            let txid = tx.compute_txid();
            if recorded.insert(txid) {
                batch.effects.push(Effect::Broadcast { txid, raw: consensus::serialize(tx) });
            }
        }
        if let (Some(signer), Some(manager)) = (self.queue.signer(), &batch.manager) {
            tell_outcomes(signer, &mut taken.asks, manager);
        }
        if !batch.is_empty() {
            batch.kv.extend(self.changed_facts(&taken.asks));
        }
        let span = trace::commit(&taken.spans);
        Taken {
            batch,
            packages: taken.packages,
            messages_through: taken.held,
            snapshots: taken.snapshots,
            changes,
            updates: Updates { commit: number, acks: taken.acks, asks: taken.asks, span },
        }
    }

    /// The write that replaces the stored facts, if they have changed since the last batch.
    fn changed_facts(&self, asks: &[Ask]) -> Option<KvWrite> {
        let facts = self.machine.facts(asks);
        let mut stored = self.facts.lock();
        if stored.as_ref() == Some(&facts) {
            return None;
        }
        *stored = Some(facts.clone());
        Some(write_facts(facts))
    }

    /// Releases everything that waited only for the commit of `taken`. Call it when `taken` is durable, in the order in
    /// which the batches were taken.
    pub fn release(&self, taken: Taken) -> Updates {
        for package in taken.packages {
            self.machine.send_package(package);
        }
        self.queue.mark_committed(taken.updates.commit);
        if self.queue.release_messages(taken.messages_through) {
            self.machine.process_messages();
        }
        if let Some(manager) = taken.batch.manager {
            *self.buffer() = manager;
        }
        taken.updates
    }

    fn buffer(&self) -> MutexGuard<'_, Vec<u8>> {
        self.buffer.lock()
    }

    /// Fetches the signer's answers that LDK will need when it hears of these updates. Blocks while the signer is
    /// unavailable.
    pub fn fetch(&self, updates: &[Updates]) {
        if updates.iter().all(|updates| updates.acks.is_empty()) {
            return;
        }
        let asks: Vec<Ask> = updates.iter().flat_map(|updates| &updates.asks).cloned().collect();
        let traced = updates.iter().find(|updates| !updates.span.is_none());
        traced.map_or(&Span::none(), |updates| &updates.span).in_scope(|| self.machine.fetch(&asks));
    }

    /// Tells LDK that these updates are durable. Call it in the order in which they were released.
    pub fn acknowledge(&self, updates: Updates) {
        self.queue.follow(&updates.span);
        let waits = !updates.acks.is_empty();
        updates.span.in_scope(|| {
            for (channel_id, update_id) in updates.acks {
                self.machine.monitor_updated(channel_id, update_id);
            }
            if waits {
                self.machine.process_messages();
            }
        });
        self.queue.unrevoked.answered(&updates.asks);
        self.queue.update_counts.committed(&updates.asks);
        self.queue.mark_acknowledged(updates.commit);
    }
}

impl<M: Machine + 'static> Committer<M> {
    /// Runs until the store rejects a batch for good. One commit carries everything that was pushed during the last
    /// one. On a busy node, the channels wait for `interval` between commits.
    ///
    /// `on_fatal` runs before anything else happens, so that it can end the process: a replica that has lost its term must
    /// not write, sign or send again.
    pub async fn run(
        self: &Arc<Self>,
        store: &dyn Store,
        interval: Duration,
        on_fatal: impl FnOnce(&CommitError),
    ) -> CommitError {
        let (durable, released) = mpsc::channel();
        let this = self.clone();
        thread::spawn(move || progress::watched_blocking("the commit loop", || this.acknowledge_all(&released)));
        let mut began = Instant::now();
        let mut interval = Interval::new(interval, began);
        let mut channels_wait_until = began;
        let mut is_idle = false;
        loop {
            // Only an idle loop shares its wake-up. On a busy node, an early tick would cost an extra commit.
            let now = tokio::time::Instant::now();
            let latest = if is_idle { tick::after(now, MAX_PAUSE) } else { now + MAX_PAUSE };
            let is_woken = progress::patiently(tokio::time::timeout_at(latest, self.queue.woken())).await.is_ok();
            self.queue.linger(began.into()).await;
            self.queue.until_awaited(channels_wait_until.into()).await;
            began = Instant::now();
            progress::beat();
            let mut taken = self.take_and_encode();
            let snapshots = mem::take(&mut taken.snapshots);
            let next = began + pace(taken.changes, began.elapsed());
            is_idle = !is_woken && taken.batch.is_empty();
            if !taken.batch.is_empty() {
                channels_wait_until = interval.after_commit(began);
                let due_rows = self.queue.written_rows.take_due(&taken.batch.effects);
                let payment_ids = due_rows.payment_ids();
                let commit = progress::patiently(store.commit_and_read(&taken.batch, &payment_ids));
                match commit.instrument(trace::write(&taken.updates.span)).await {
                    Ok(rows) => due_rows.answer(rows),
                    Err(error) => {
                        on_fatal(&error);
                        return error;
                    }
                }
            }
            // Fails only after a panic, which ends the process.
            let _ = durable.send(self.release(taken));
            for snapshot in snapshots {
                progress::patiently(store.compact(snapshot)).await;
            }
            // Even a timer that is due waits for the next millisecond.
            if Instant::now() < next {
                tokio::time::sleep_until(next.into()).await;
            }
        }
    }

    /// Acknowledges updates until the commit loop ends. One call to the signer serves all that became durable during the
    /// last one.
    fn acknowledge_all(&self, durable: &mpsc::Receiver<Updates>) {
        while let Some(first) = progress::recv(durable) {
            let updates: Vec<Updates> = iter::once(first).chain(durable.try_iter()).collect();
            self.fetch(&updates);
            updates.into_iter().for_each(|updates| self.acknowledge(updates));
        }
    }
}

/// The facts that the last leader stored, for [`RemoteKeys::share_trips`].
pub fn stored_facts(records: &HashMap<KvKey, Vec<u8>>) -> &[u8] {
    records.get(&facts_key()).map_or(&[], Vec::as_slice)
}

/// The write that stores `facts`.
pub fn write_facts(facts: Vec<u8>) -> KvWrite {
    let key = facts_key();
    if facts.is_empty() { KvWrite::Remove { key } } else { KvWrite::Put { key, value: facts } }
}

fn facts_key() -> KvKey {
    KvKey { primary: "signer".into(), secondary: String::new(), key: "facts".into() }
}

/// How long a change that nothing waits for may take until it is durable.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The least time from the beginning of this commit to that of the next. LDK stands still while it encodes the manager. If
/// many payments are in flight, that gets only a sixth of the time, and each commit carries more.
fn pace(changes: usize, encoding: Duration) -> Duration {
    const MANY_WRITES: usize = 6;
    const LONGEST: Duration = Duration::from_millis(150);
    if changes >= MANY_WRITES { (6 * encoding).min(LONGEST) } else { Duration::ZERO }
}

/// A [`Machine`] built from LDK's parts.
pub struct LdkMachine<CM, CH> {
    pub manager: CM,
    pub monitors: CH,
    /// See [`Machine::send_package`].
    pub send_package: Box<dyn Fn(Vec<Transaction>) + Send + Sync>,
    /// Makes the hub send LDK's pending messages.
    pub process_messages: Box<dyn Fn() + Send + Sync>,
    /// `None` if the channels' keys are in this process.
    pub signer: Option<Arc<Steps>>,
}

impl<CM, CH> Machine for LdkMachine<CM, CH>
where
    CM: Deref + Send + Sync,
    CM::Target: AChannelManager,
    CH: Deref + Send + Sync,
    CH::Target: MonitorAcks,
{
    fn take_needs_persistence(&self) -> bool {
        self.manager.get_cm().get_and_clear_needs_persistence()
    }

    fn encode_manager(&self, buffer: Vec<u8>) -> Vec<u8> {
        encode_over(self.manager.get_cm(), buffer)
    }

    fn facts(&self, asks: &[Ask]) -> Vec<u8> {
        self.signer.as_ref().map(|signer| signer.facts(asks)).unwrap_or_default()
    }

    fn fetch(&self, asks: &[Ask]) {
        if let Some(signer) = &self.signer {
            signer.fetch(asks);
        }
    }

    fn signer(&self) -> Option<Arc<Steps>> {
        self.signer.clone()
    }

    fn monitor_updated(&self, channel_id: ChannelId, update_id: u64) {
        self.monitors.monitor_updated(channel_id, update_id);
    }

    fn send_package(&self, package: Vec<Transaction>) {
        (self.send_package)(package);
    }

    fn process_messages(&self) {
        (self.process_messages)();
    }
}

/// The commit loop's interface to a chain monitor.
pub trait MonitorAcks {
    fn monitor_updated(&self, channel_id: ChannelId, update_id: u64);
}

impl<S, C, T, F, L, P, ES> MonitorAcks for ChainMonitor<S, C, T, F, L, P, ES>
where
    S: EcdsaChannelSigner,
    C: Deref,
    C::Target: chain::Filter,
    T: Deref,
    T::Target: BroadcasterInterface,
    F: Deref,
    F::Target: FeeEstimator,
    L: Deref,
    L::Target: Logger,
    P: Deref,
    P::Target: Persist<S>,
    ES: Deref,
    ES::Target: EntropySource,
{
    fn monitor_updated(&self, channel_id: ChannelId, update_id: u64) {
        // This fails only if the monitor was archived meanwhile. Then LDK does not wait for it.
        if self.channel_monitor_updated(channel_id, update_id).is_err() {
            tracing::debug!(channel = %channel_id, update_id, "stored an update of an archived monitor");
        }
    }
}

#[cfg(test)]
mod tests;
