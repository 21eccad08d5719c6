//! LDK's monitor persistence: encodes each write under LDK's locks, pushes it onto the commit queue, and returns "in
//! progress".

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use holdfast_encoding::update::{has_claims, is_revocation};
use holdfast_model::{MonitorKey, MonitorWrite, Snapshot};
use holdfast_signer_client::Ask;
use lightning::{
    chain::{
        ChannelMonitorUpdateStatus,
        chainmonitor::Persist,
        channelmonitor::{Balance, ChannelMonitor, ChannelMonitorUpdate},
    },
    ln::types::ChannelId,
    sign::ecdsa::EcdsaChannelSigner,
    util::{persist::MonitorName, ser::Writeable},
};

use super::{encode::encode, queue::CommitQueue, upcoming::asks};

/// Pushes every write of a monitor onto the commit queue. The commit loop acknowledges it when it is durable.
pub struct BufferedPersister {
    queue: Arc<CommitQueue>,
    /// After this many updates, a small monitor is written in full again.
    updates_kept: u32,
    /// The stored state of each monitor.
    stored: Mutex<HashMap<ChannelId, Stored>>,
    turns: Mutex<HashMap<ChannelId, Turn>>,
}

/// A monitor's last full write for the sake of a block.
struct Turn {
    height: u32,
    /// Of the newest write of any kind. LDK also asks for a full write if an update has failed.
    update_id: u64,
}

impl Turn {
    /// With fewer than 15 monitors, LDK asks once in this many blocks.
    const OFTEN: u32 = 5;

    /// Whether a write would add only blocks, and LDK's next request comes soon enough for those.
    fn covers(&self, now: &Self) -> bool {
        self.update_id == now.update_id
            && (self.height + 1..=self.height + BufferedPersister::BLOCKS - Self::OFTEN).contains(&now.height)
    }
}

/// A monitor in the store: its last full encoding, and the updates on top of it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stored {
    pub whole_bytes: usize,
    pub updates: u32,
}

impl BufferedPersister {
    /// An update has a few hundred bytes and is cheap to read; a young monitor has a few kilobytes.
    pub const UPDATES_KEPT: u32 = 100;
    /// A monitor records every state of its channel, in case the peer publishes an old one, so it grows for as long as
    /// the channel lives. One more update is kept for each multiple of this size, so that the cost of a payment does not
    /// grow with the channel. Reading this many bytes takes about as long as applying one update.
    const BYTES_PER_UPDATE: usize = 4096;

    /// Each monitor is written in full once in this many blocks.
    const BLOCKS: u32 = 50;
    /// Payments would notice a commit with this many bytes.
    const LARGE: usize = 1 << 20;

    /// Registers a monitor that was stored at block `height`, and has been brought to the tip. If it has missed its turn
    /// while no leader ran, it is written now: standbys keep only so many blocks.
    pub(crate) fn loaded<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>, stored: Stored, height: u32) {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner).insert(monitor.channel_id(), stored);
        self.note_funding(monitor);
        // Not `height`, which may lie between two turns: with many monitors, the one after the next would come too late.
        let turn = Turn { height: 0, update_id: monitor.get_latest_update_id() };
        self.turns.lock().unwrap_or_else(PoisonError::into_inner).insert(monitor.channel_id(), turn);
        if monitor.current_best_block().height >= height + Self::BLOCKS {
            self.push(self.whole(monitor), None, vec![]);
        }
    }

    pub fn new(queue: Arc<CommitQueue>) -> Self {
        Self::with_updates_kept(queue, Self::UPDATES_KEPT)
    }

    pub fn with_updates_kept(queue: Arc<CommitQueue>, updates_kept: u32) -> Self {
        Self { queue, updates_kept, stored: Mutex::default(), turns: Mutex::default() }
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

    fn whole<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) -> MonitorWrite {
        let Snapshot { key, update_id, bytes } = self.snapshot(monitor);
        MonitorWrite::Full { key, update_id, bytes }
    }

    fn snapshot<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) -> Snapshot {
        let channel_id = monitor.channel_id();
        self.note_funding(monitor);
        let bytes = encode(monitor, self.whole_bytes(&channel_id));
        let stored = Stored { whole_bytes: bytes.len(), updates: 0 };
        self.stored.lock().unwrap_or_else(PoisonError::into_inner).insert(channel_id, stored);
        Snapshot { key: MonitorKey(channel_id.0), update_id: monitor.get_latest_update_id(), bytes }
    }

    fn whole_bytes(&self, channel_id: &ChannelId) -> usize {
        let stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        stored.get(channel_id).map_or(0, |stored| stored.whole_bytes)
    }

    /// Writes the monitor in full after the next commit. All its updates must have been pushed.
    fn compact<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) {
        let snapshot = self.snapshot(monitor);
        self.queue.pending().snapshots.push(snapshot);
    }

    /// Answers LDK's request for a full write. That is not urgent if it would add only blocks in which the channel stayed
    /// open, because the next leader replays those.
    fn take_turn<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) {
        let channel_id = monitor.channel_id();
        let now = Turn { height: monitor.current_best_block().height, update_id: monitor.get_latest_update_id() };
        let is_unspent = |balance: &Balance| matches!(balance, Balance::ClaimableOnChannelClose { .. });
        let is_open = !monitor.has_pending_claims() && monitor.get_claimable_balances().iter().any(is_unspent);
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        let last = turns.get(&channel_id).filter(|_| is_open);
        if last.is_some_and(|last| last.covers(&now)) {
            return;
        }
        let adds_only_blocks = last.is_some_and(|last| last.update_id == now.update_id);
        turns.insert(channel_id, now);
        drop(turns);
        if adds_only_blocks && self.whole_bytes(&channel_id) >= Self::LARGE {
            self.compact(monitor);
        } else {
            self.push(self.whole(monitor), None, vec![]);
        }
    }

    /// Whether to write the monitor in full instead of its next update.
    fn is_whole_due(&self, Stored { whole_bytes, updates }: Stored) -> bool {
        updates > self.updates_kept && updates as usize > whole_bytes / Self::BYTES_PER_UPDATE
    }
}

impl<S: EcdsaChannelSigner> Persist<S> for BufferedPersister {
    fn persist_new_channel(&self, _name: MonitorName, monitor: &ChannelMonitor<S>) -> ChannelMonitorUpdateStatus {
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
        let channel_id = monitor.channel_id();
        if let Some(turn) = self.turns.lock().unwrap_or_else(PoisonError::into_inner).get_mut(&channel_id) {
            turn.update_id = update.update_id;
        }
        let stored = {
            let mut stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
            let stored = stored.entry(channel_id).or_default();
            stored.updates += 1;
            *stored
        };
        // A splice moves the funding output.
        self.note_funding(monitor);
        let bytes = update.encode();
        let asks = asks(monitor, update, &bytes);
        if let Some(signer) = self.queue.signer() {
            // LDK may force-close the channel before the next commit.
            signer.expect(&asks);
        }
        let (is_revocation, has_claims) = (is_revocation(&bytes), has_claims(&bytes));
        let (is_due, is_large) = (self.is_whole_due(stored), stored.whole_bytes >= Self::LARGE);
        let write = if is_due && !is_large {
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
        } else if has_claims {
            // LDK is about to report that a payment has succeeded. One commit should carry both.
            let mut pending = self.queue.pending();
            pending.add_monitor(write, ack, asks);
            pending.awaits_events = true;
        } else {
            self.push(write, ack, asks);
        }
        if is_due && is_large {
            self.compact(monitor);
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
        self.stored.lock().unwrap_or_else(PoisonError::into_inner).remove(&channel_id);
        self.turns.lock().unwrap_or_else(PoisonError::into_inner).remove(&channel_id);
        for write in self.queue.close_records().forget(channel_id) {
            self.queue.kv(write);
        }
        self.push(MonitorWrite::Archive { key: MonitorKey(channel_id.0) }, None, vec![]);
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::BlockHash;
    use lightning::{
        sign::{InMemorySigner, KeysManager},
        util::ser::ReadableArgs,
    };

    use super::*;

    #[test]
    fn only_a_large_monitor_whose_updates_are_all_stored_is_written_beside_the_batches() {
        let (keys, stored) =
            (KeysManager::new(&[1; 32], 0, 0, true), include_bytes!("../../../encoding/fixtures/monitor.bin"));
        let (_, monitor) =
            <(BlockHash, ChannelMonitor<InMemorySigner>)>::read(&mut &stored[..], (&keys, &keys)).unwrap();
        let in_and_beside = |whole_bytes: usize, difference: u64| {
            let persister = BufferedPersister::new(Arc::default());
            let height = monitor.current_best_block().height;
            persister.loaded(&monitor, Stored { whole_bytes, updates: 0 }, height);
            persister
                .turns
                .lock()
                .unwrap()
                .values_mut()
                .for_each(|turn| *turn = Turn { height, update_id: turn.update_id + difference });
            persister.take_turn(&monitor);
            let (_, taken) = persister.queue.pending().take();
            (taken.monitors.len(), taken.snapshots.len())
        };
        assert_eq!(in_and_beside(BufferedPersister::LARGE, 0), (0, 1));
        assert_eq!(in_and_beside(BufferedPersister::LARGE, 1), (1, 0));
        assert_eq!(in_and_beside(5000, 0), (1, 0));
    }

    /// How many updates it takes until a monitor of this size is written in full again.
    fn kept(whole_bytes: usize) -> u32 {
        let persister = BufferedPersister::new(Arc::default());
        (1..).find(|&updates| persister.is_whole_due(Stored { whole_bytes, updates })).unwrap()
    }

    #[test]
    fn a_full_write_is_left_out_only_if_it_would_add_a_few_blocks() {
        let covers = |height, update_id| Turn { height: 100, update_id: 7 }.covers(&Turn { height, update_id });
        assert!(covers(105, 7) && covers(145, 7));
        assert!(!covers(150, 7), "standbys keep only so many blocks");
        assert!(!covers(100, 7), "the stored block was replaced");
        assert!(!covers(105, 8), "an update has failed, and is stored nowhere else");
    }

    #[test]
    fn the_cost_of_an_update_does_not_grow_with_the_monitor() {
        assert_eq!(kept(0), BufferedPersister::UPDATES_KEPT + 1);
        assert_eq!(kept(100_000), BufferedPersister::UPDATES_KEPT + 1);
        for whole_bytes in [1_000_000, 10_000_000, 100_000_000] {
            assert!(whole_bytes / kept(whole_bytes) as usize <= BufferedPersister::BYTES_PER_UPDATE);
        }
    }
}
