//! LDK's monitor persistence: encodes each write under LDK's locks, pushes it onto the commit queue, and returns "in
//! progress".

use std::{collections::HashMap, sync::Arc, time::Instant};

use bitcoin::block::Header;
use holdfast_encoding::{
    EncodedMonitor,
    update::{changes_commitments, has_claims, is_revocation},
};
use holdfast_model::{Folded, LoadedMonitor, MonitorKey, MonitorWrite, Snapshot};
use holdfast_signer_client::Ask;
use lightning::{
    chain::{
        ChannelMonitorUpdateStatus,
        chainmonitor::Persist,
        channelmonitor::{ChannelMonitor, ChannelMonitorUpdate},
    },
    ln::{chan_utils::CommitmentTransaction, types::ChannelId},
    sign::ecdsa::EcdsaChannelSigner,
    util::persist::MonitorName,
};
use parking_lot::Mutex;

use super::{
    checkpoints::{self, is_open},
    encode::{encode, encode_monitor},
    fold::fold,
    queue::CommitQueue,
    trim::trim,
    upcoming::asks,
};

/// Pushes every write of a monitor onto the commit queue. The commit loop acknowledges it when it is durable.
pub struct BufferedPersister {
    queue: Arc<CommitQueue>,
    schedule: Schedule,
    /// The stored state of each monitor.
    stored: Arc<Mutex<HashMap<ChannelId, Stored>>>,
    turns: Mutex<HashMap<ChannelId, Turn>>,
}

/// When monitors are written in full.
#[derive(Clone, Copy)]
pub struct Schedule {
    /// A small monitor is written after this many updates. Each has a few hundred bytes, and is cheap to read.
    pub updates: u32,
    /// Each monitor is written, or gets a checkpoint, once in this many blocks. Standbys keep only a few more.
    pub blocks: u32,
    /// Payments would notice the write of a monitor with this many bytes.
    pub large_bytes: usize,
    /// A batch with this many bytes of full writes takes no more. They share one value in Postgres, which ends at 1 GB.
    pub batch_bytes: usize,
}

impl Default for Schedule {
    fn default() -> Self {
        Self { updates: 100, blocks: 50, large_bytes: 1 << 20, batch_bytes: 32 << 20 }
    }
}

/// A monitor's last full write or checkpoint for the sake of a block.
struct Turn {
    height: u32,
    /// Of the newest write of any kind.
    update_id: u64,
}

impl Turn {
    /// With fewer than 15 monitors, LDK asks once in this many blocks.
    const OFTEN: u32 = 5;

    /// Whether a write would add only blocks, and LDK's next request comes soon enough for those.
    fn covers(&self, now: &Self, blocks: u32) -> bool {
        self.update_id == now.update_id && (self.height + 1..=self.height + blocks - Self::OFTEN).contains(&now.height)
    }
}

/// A monitor in the store: its last full encoding, and the updates on top of it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stored {
    /// A trim leaves this at the size of a large monitor, because a write of LDK's own would bring the history back.
    pub whole_bytes: usize,
    pub updates: u32,
    /// The height of the full encoding, if the channel was confirmed and open in it. Only then does a checkpoint apply.
    pub open_at: Option<u32>,
}

impl BufferedPersister {
    /// A monitor records every state of its channel, in case the peer publishes an old one, so it grows for as long as
    /// the channel lives. One more update is kept for each multiple of this size, so that the cost of a payment does not
    /// grow with the channel. Reading this many bytes takes about as long as applying one update.
    const BYTES_PER_UPDATE: usize = 4096;

    /// An update with a few HTLCs and their routes fits into this many bytes.
    const USUAL_UPDATE_BYTES: usize = 4096;

    /// Checkpoints replace a quiet monitor's full writes for this many turns. An earlier release replays all their blocks.
    const CHECKPOINT_TURNS: u32 = 20;

    /// Registers a monitor that was stored at block `height`, and has been brought to the tip. If it has missed its turn
    /// while no leader ran, it takes it now: standbys keep only so many blocks.
    pub fn loaded<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>, stored: Stored, height: u32) {
        self.stored.lock().insert(monitor.channel_id(), stored);
        self.note_funding(monitor);
        // The takeover may lie between two of LDK's requests, so it must not cover the next one.
        let forget_turn = || {
            let turn = Turn { height: 0, update_id: monitor.get_latest_update_id() };
            self.turns.lock().insert(monitor.channel_id(), turn);
        };
        forget_turn();
        if monitor.current_best_block().height >= height + self.schedule.blocks {
            self.take_turn(monitor);
            forget_turn();
        }
    }

    pub fn new(queue: Arc<CommitQueue>, schedule: Schedule) -> Self {
        Self { queue, schedule, stored: Arc::default(), turns: Mutex::default() }
    }

    /// Keeps the monitor's row, but has no later leader load it.
    pub fn archive(&self, channel_id: ChannelId) {
        self.stored.lock().remove(&channel_id);
        self.turns.lock().remove(&channel_id);
        self.queue.incoming.forget(channel_id);
        for write in self.queue.close_records().forget(channel_id) {
            self.queue.kv(write);
        }
        self.queue.kv(checkpoints::remove(channel_id));
        self.queue.kv(self.queue.least_penalties.forget(channel_id));
        self.push(MonitorWrite::Archive { key: MonitorKey(channel_id.0) }, None, vec![]);
    }

    fn push(&self, write: MonitorWrite, ack: Option<(ChannelId, u64)>, asks: Vec<Ask>) -> ChannelMonitorUpdateStatus {
        self.queue.pending().add_monitor(write, ack, asks);
        self.queue.wake();
        // LDK panics if this is ever mixed with `Completed`.
        ChannelMonitorUpdateStatus::InProgress
    }

    fn note_funding<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) {
        let funding = monitor.get_funding_txo().into_bitcoin_outpoint();
        self.queue.close_records().watch(monitor.channel_id(), funding);
    }

    /// Call it before you push the write that has this commitment of the peer, so that no commit has only the write.
    fn count_penalty<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>, commitment: &CommitmentTransaction) {
        let write =
            self.queue.least_penalties.count(monitor.channel_id(), commitment, &monitor.channel_type_features());
        self.queue.pending().kv.extend(write);
    }

    fn whole<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) -> MonitorWrite {
        let channel_id = monitor.channel_id();
        self.note_funding(monitor);
        let before = self.stored(&channel_id);
        let bytes = encode_monitor(monitor, before.whole_bytes);
        let is_confirmed =
            || before.open_at.is_some() || EncodedMonitor::parse(&bytes).is_some_and(|it| it.has_seen_funding());
        let takes_checkpoints = bytes.len() >= self.schedule.large_bytes && is_open(monitor) && is_confirmed();
        let open_at = takes_checkpoints.then(|| monitor.current_best_block().height);
        let stored = Stored { whole_bytes: bytes.len(), updates: 0, open_at };
        self.stored.lock().insert(channel_id, stored);
        MonitorWrite::Full { key: MonitorKey(channel_id.0), update_id: monitor.get_latest_update_id(), bytes }
    }

    /// Whether the next batch takes another full write.
    fn has_room(&self) -> bool {
        let bytes = |write: &MonitorWrite| if let MonitorWrite::Full { bytes, .. } = write { bytes.len() } else { 0 };
        self.queue.pending().monitors.iter().map(bytes).sum::<usize>() < self.schedule.batch_bytes
    }

    /// Has the store write LDK's own monitor after the next commit. All its updates must have been pushed.
    fn write_later<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) {
        let channel_id = monitor.channel_id();
        let bytes = encode_monitor(monitor, self.stored(&channel_id).whole_bytes);
        // The store may drop the snapshot, so no checkpoint can rely on it.
        let stored = Stored { whole_bytes: bytes.len(), updates: 0, open_at: None };
        self.stored.lock().insert(channel_id, stored);
        let is_large = self.is_large(stored);
        let fold = Box::new(move |_| {
            let monitor = bytes.clone();
            Some(if is_large { trim(monitor) } else { Folded { monitor, moved: None } })
        });
        let snapshot = Snapshot { key: MonitorKey(channel_id.0), update_id: monitor.get_latest_update_id(), fold };
        self.queue.pending().snapshots.push(snapshot);
        self.queue.wake();
    }

    fn is_large(&self, stored: Stored) -> bool {
        stored.whole_bytes >= self.schedule.large_bytes
    }

    fn stored(&self, channel_id: &ChannelId) -> Stored {
        self.stored.lock().get(channel_id).copied().unwrap_or_default()
    }

    /// Whether the store's copy of a monitor can be written in full in its place.
    fn is_folded(&self, stored: Stored) -> bool {
        self.is_large(stored) && stored.open_at.is_some()
    }

    /// Has the store [`fold`] a monitor after the next commit. All updates up to `update_id` must have been pushed.
    fn compact(&self, channel_id: ChannelId, update_id: u64, checkpoint: Option<(Header, u32)>) {
        self.stored.lock().entry(channel_id).and_modify(|stored| {
            stored.updates = 0;
            stored.open_at = stored.open_at.map(|old| checkpoint.map_or(old, |(_, height)| height));
        });
        let all = self.stored.clone();
        let large_bytes = self.schedule.large_bytes;
        let fold = Box::new(move |monitor: LoadedMonitor| {
            let result = fold(monitor, update_id, checkpoint).map(trim);
            all.lock().entry(channel_id).and_modify(|stored| match &result {
                Some(result) => stored.whole_bytes = result.monitor.len().max(large_bytes),
                // LDK's own monitor is written next time.
                None => stored.open_at = None,
            });
            result
        });
        self.queue.pending().snapshots.push(Snapshot { key: MonitorKey(channel_id.0), update_id, fold });
    }

    /// Answers LDK's request for a full write. That is not urgent if it would add only blocks in which the monitor claims
    /// nothing, because the next leader replays those.
    fn take_turn<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) {
        let (channel_id, block, is_open) = (monitor.channel_id(), monitor.current_best_block(), is_open(monitor));
        let update_id = monitor.get_latest_update_id();
        let stored = self.stored(&channel_id);
        // LDK goes on asking for four weeks after a channel's last claim.
        let is_resting = !is_open && self.is_large(stored) && !monitor.has_pending_claims();
        let now = Turn { height: block.height, update_id };
        let mut turns = self.turns.lock();
        let last = turns.get(&channel_id);
        if (is_open || is_resting) && last.is_some_and(|last| last.covers(&now, self.schedule.blocks)) {
            return;
        }
        let adds_only_blocks = last.is_none_or(|last| last.update_id == now.update_id);
        turns.insert(channel_id, now);
        drop(turns);
        if !adds_only_blocks || !is_open || !self.is_folded(stored) {
            if adds_only_blocks && (is_resting || !self.has_room()) {
                self.write_later(monitor);
            } else {
                self.push(self.whole(monitor), None, vec![]);
            }
            return;
        }
        self.queue.kv(checkpoints::put(channel_id, block.block_hash));
        let is_old =
            stored.open_at.is_some_and(|height| block.height >= height + Self::CHECKPOINT_TURNS * self.schedule.blocks);
        let header = self.queue.pending().block.filter(|header| header.block_hash() == block.block_hash);
        if let Some(header) = header.filter(|_| is_old || stored.updates > self.schedule.updates) {
            self.compact(channel_id, update_id, Some((header, block.height)));
        }
    }

    /// Whether to write the monitor in full instead of its next update.
    fn is_whole_due(&self, Stored { whole_bytes, updates, .. }: Stored) -> bool {
        updates > self.schedule.updates && updates as usize > whole_bytes / Self::BYTES_PER_UPDATE
    }
}

impl<S: EcdsaChannelSigner> Persist<S> for BufferedPersister {
    fn persist_new_channel(&self, _name: MonitorName, monitor: &ChannelMonitor<S>) -> ChannelMonitorUpdateStatus {
        self.queue.used_ids.add([monitor.channel_id()]);
        if let Some(first) = monitor.initial_counterparty_commitment_tx() {
            self.count_penalty(monitor, &first);
        }
        let ack = (monitor.channel_id(), monitor.get_latest_update_id());
        self.push(self.whole(monitor), Some(ack), vec![])
    }

    fn update_persisted_channel(
        &self,
        _name: MonitorName,
        update: Option<&ChannelMonitorUpdate>,
        monitor: &ChannelMonitor<S>,
    ) -> ChannelMonitorUpdateStatus {
        let Some(update) = update else {
            // LDK does not wait for an acknowledgement of these.
            self.take_turn(monitor);
            return ChannelMonitorUpdateStatus::InProgress;
        };
        self.queue.pending().updated = true;
        self.queue.pending().updated_at = Some(Instant::now());
        let channel_id = monitor.channel_id();
        if let Some(turn) = self.turns.lock().get_mut(&channel_id) {
            turn.update_id = update.update_id;
        }
        let stored = {
            let mut stored = self.stored.lock();
            let stored = stored.entry(channel_id).or_default();
            stored.updates += 1;
            *stored
        };
        // A splice moves the funding output.
        self.note_funding(monitor);
        let bytes = encode(update, Self::USUAL_UPDATE_BYTES);
        let asks = asks(monitor, update, &bytes);
        for ask in &asks {
            if let Ask::Signatures(theirs) = ask {
                self.count_penalty(monitor, &theirs.transaction);
            }
        }
        if let Some(signer) = self.queue.signer() {
            // LDK may force-close the channel before the next commit.
            signer.expect(&asks);
        }
        let (is_revocation, has_claims) = (is_revocation(&bytes), has_claims(&bytes));
        // The monitor has applied such an update, but with an error, so the whole monitor is stored instead.
        let is_refused = changes_commitments(&bytes) && !is_open(monitor);
        let may_end_deposit = !is_refused && self.queue.incoming.updated(channel_id, &asks);
        let (is_due, is_folded) = (self.is_whole_due(stored), !is_refused && self.is_folded(stored));
        let write = if (is_refused || is_due && !is_folded) && self.has_room() {
            self.whole(monitor)
        } else {
            MonitorWrite::Update { key: MonitorKey(channel_id.0), update_id: update.update_id, bytes }
        };
        let ack = Some((channel_id, update.update_id));
        if is_revocation {
            // Nobody waits for a commit, so this requests none.
            let mut pending = self.queue.pending();
            pending.monitors.push(write);
            pending.revocations.push((channel_id, update.update_id));
        } else if has_claims || may_end_deposit {
            // The next pass over LDK's events finds that a payment has succeeded. One commit should carry both.
            let mut pending = self.queue.pending();
            pending.add_monitor(write, ack, asks);
            pending.awaits_events = true;
        } else {
            self.push(write, ack, asks);
        }
        if is_due && is_folded {
            self.compact(channel_id, update.update_id, None);
        }
        ChannelMonitorUpdateStatus::InProgress
    }

    fn archive_persisted_channel(&self, name: MonitorName) {
        if let (Some(signer), MonitorName::V1Channel(funding)) = (self.queue.signer(), &name) {
            signer.forget(funding);
        }
        let channel_id = match name {
            MonitorName::V1Channel(funding) => ChannelId::v1_from_funding_outpoint(funding),
            MonitorName::V2Channel(channel_id) => channel_id,
        };
        self.archive(channel_id);
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::BlockHash;
    use lightning::{
        sign::{InMemorySigner, KeysManager},
        util::ser::{ReadableArgs, Writeable},
    };

    use super::*;

    fn monitor() -> ChannelMonitor<InMemorySigner> {
        let (keys, stored) =
            (KeysManager::new(&[1; 32], 0, 0, true), include_bytes!("../../encoding/fixtures/monitor.bin"));
        <(BlockHash, ChannelMonitor<InMemorySigner>)>::read(&mut &stored[..], (&keys, &keys)).unwrap().1
    }

    #[test]
    fn a_checkpoint_at_a_takeover_does_not_replace_the_next_one() {
        let (monitor, schedule) = (monitor(), Schedule { blocks: Turn::OFTEN + 1, ..Schedule::default() });
        let persister = BufferedPersister::new(Arc::default(), schedule);
        let height = monitor.current_best_block().height;
        persister.loaded(&monitor, Stored { whole_bytes: schedule.large_bytes, updates: 0, open_at: Some(height) }, 0);
        let (_, taken) = persister.queue.pending().take();
        assert_eq!(taken.kv.len(), 1);
        let next = Turn { height: height + 1, update_id: monitor.get_latest_update_id() };
        assert!(!persister.turns.lock()[&monitor.channel_id()].covers(&next, schedule.blocks));
    }

    #[test]
    fn only_a_large_monitor_whose_updates_are_all_stored_is_kept_out_of_the_batches() {
        let monitor = monitor();
        let writes = |whole_bytes: usize, difference: u64, was_open: bool| {
            let persister = BufferedPersister::new(Arc::default(), Schedule::default());
            let height = monitor.current_best_block().height;
            persister.loaded(&monitor, Stored { whole_bytes, updates: 0, open_at: was_open.then_some(height) }, height);
            persister
                .turns
                .lock()
                .values_mut()
                .for_each(|turn| *turn = Turn { height, update_id: turn.update_id + difference });
            persister.take_turn(&monitor);
            let (_, taken) = persister.queue.pending().take();
            [taken.monitors.len(), taken.snapshots.len(), taken.kv.len()]
        };
        let ([full, checkpoint], large) = ([[1, 0, 0], [0, 0, 1]], Schedule::default().large_bytes);
        assert_eq!(writes(large, 0, true), checkpoint);
        assert_eq!(writes(large, 0, false), full);
        assert_eq!(writes(large, 1, true), full);
        assert_eq!(writes(5000, 0, true), full);
    }

    #[test]
    fn after_a_fold_that_lacks_an_update_the_monitor_itself_is_written() {
        let monitor = monitor();
        let (id, latest) = (monitor.channel_id(), monitor.get_latest_update_id());
        for (update_id, folds) in [(latest, true), (latest + 1, false)] {
            let persister = BufferedPersister::new(Arc::default(), Schedule { large_bytes: 0, ..Schedule::default() });
            let height = monitor.current_best_block().height;
            persister.loaded(&monitor, Stored { whole_bytes: 0, updates: 0, open_at: Some(height) }, height);
            persister.compact(id, update_id, None);
            let Snapshot { key, fold, .. } = persister.queue.pending().snapshots.remove(0);
            assert_eq!(fold(LoadedMonitor { key, full: monitor.encode(), updates: vec![] }).is_some(), folds);
            persister.take_turn(&monitor);
            assert_eq!(persister.queue.pending().monitors.is_empty(), folds);
        }
    }

    #[test]
    fn full_writes_that_would_overfill_a_batch_go_beside_it() {
        let monitor = monitor();
        let schedule = Schedule { batch_bytes: 3 * monitor.encode().len(), ..Schedule::default() };
        let persister = BufferedPersister::new(Arc::default(), schedule);
        for _ in 0..2 {
            (0..14).for_each(|_| persister.take_turn(&monitor));
            let mut pending = persister.queue.pending();
            assert_eq!([pending.monitors.len(), pending.snapshots.len()], [3, 11]);
            pending.take();
        }
    }

    /// How many updates it takes until a monitor of this size is written in full again.
    fn kept(whole_bytes: usize) -> u32 {
        let persister = BufferedPersister::new(Arc::default(), Schedule::default());
        (1..).find(|&updates| persister.is_whole_due(Stored { whole_bytes, updates, open_at: None })).unwrap()
    }

    #[test]
    fn a_full_write_is_left_out_only_if_it_would_add_a_few_blocks() {
        let covers = |height, update_id| Turn { height: 100, update_id: 7 }.covers(&Turn { height, update_id }, 50);
        assert!(covers(105, 7) && covers(145, 7));
        assert!(!covers(150, 7), "standbys keep only so many blocks");
        assert!(!covers(100, 7), "the stored block was replaced");
        assert!(!covers(105, 8), "the write would add an update");
    }

    #[test]
    fn the_cost_of_an_update_does_not_grow_with_the_monitor() {
        assert_eq!(kept(0), Schedule::default().updates + 1);
        assert_eq!(kept(100_000), Schedule::default().updates + 1);
        for whole_bytes in [1_000_000, 10_000_000, 100_000_000] {
            assert!(whole_bytes / kept(whole_bytes) as usize <= BufferedPersister::BYTES_PER_UPDATE);
        }
    }
}
