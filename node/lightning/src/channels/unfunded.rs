//! Channels that their peers may never fund.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use holdfast_commit::queue::CommitQueue;
use holdfast_model::{KvKey, KvWrite};
use lightning::{
    chain::channelmonitor::{Balance, ChannelMonitor},
    ln::{channel_state::ChannelDetails, types::ChannelId},
    sign::ecdsa::EcdsaChannelSigner,
};
use parking_lot::{Mutex, MutexGuard};

/// The namespace of channels that closed before the peer's funding transaction was in a block.
const UNFUNDED: &str = "unfunded";
/// The namespace of those that are still open. One may close in a commit whose events its leader no longer handles.
const AWAITED: &str = "unfunded-open";

/// Channels that a peer opened, and whose funding transaction is not in a block yet. The peer may never broadcast it,
/// so what it pushed to us does not count as money.
pub struct Unfunded {
    queue: Arc<CommitQueue>,
    channels: Mutex<BTreeMap<ChannelId, Stage>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Open, and the funding transaction is not in a block.
    Awaited,
    /// Closed before the funding transaction was in a block.
    Closed,
}

impl Unfunded {
    pub fn load(queue: Arc<CommitQueue>, kv: &HashMap<KvKey, Vec<u8>>, open: &[ChannelDetails]) -> Self {
        let stored = |namespace: &'static str, stage: Stage| {
            let keys = kv.keys().filter(move |key| key.primary == namespace);
            // These are our own records, so the key is always an id.
            keys.filter_map(move |key| Some((ChannelId(hex::decode(&key.key).ok()?.try_into().ok()?), stage)))
        };
        let channels = stored(AWAITED, Stage::Awaited).chain(stored(UNFUNDED, Stage::Closed)).collect();
        let this = Self { queue, channels: Mutex::new(channels) };
        this.saw_block(|| open.to_vec());
        open.iter().for_each(|channel| this.opened(channel));
        let gone = stored(AWAITED, Stage::Awaited).filter(|(id, _)| open.iter().all(|open| open.channel_id != *id));
        gone.for_each(|(id, _)| this.closed(&id));
        this
    }

    /// Tracks a channel that was just opened, if its peer has to fund it.
    pub fn opened(&self, channel: &ChannelDetails) {
        if awaits_their_funding(channel) && self.lock().insert(channel.channel_id, Stage::Awaited).is_none() {
            self.queue.kv(KvWrite::Put { key: key(AWAITED, &channel.channel_id), value: Vec::new() });
        }
    }

    /// Stops tracking open channels whose funding transaction is in a block by now. `channels` lists the open channels.
    pub fn saw_block(&self, channels: impl FnOnce() -> Vec<ChannelDetails>) {
        if self.lock().values().all(|stage| *stage == Stage::Closed) {
            return;
        }
        let channels = channels();
        let mut known = self.lock();
        for channel in channels.iter().filter(|channel| !awaits_their_funding(channel)) {
            if known.remove(&channel.channel_id).is_some() {
                self.queue.kv(KvWrite::Remove { key: key(AWAITED, &channel.channel_id) });
            }
        }
    }

    pub fn closed(&self, channel: &ChannelId) {
        if let Some(stage) = self.lock().get_mut(channel).filter(|stage| **stage == Stage::Awaited) {
            *stage = Stage::Closed;
            self.queue.kv(KvWrite::Put { key: key(UNFUNDED, channel), value: Vec::new() });
            self.queue.kv(KvWrite::Remove { key: key(AWAITED, channel) });
        }
    }

    /// Whether the channel is open or closed, and no block has had its funding transaction.
    pub fn has(&self, channel: &ChannelId) -> bool {
        self.lock().contains_key(channel)
    }

    /// Whether the channel closed before its funding transaction was in a block.
    pub fn has_closed(&self, channel: &ChannelId) -> bool {
        self.lock().get(channel) == Some(&Stage::Closed)
    }

    /// Records a closed channel whose funding transaction may never be sent, or never confirm.
    pub fn abandoned(&self, channel: &ChannelId) {
        self.lock().insert(*channel, Stage::Awaited);
        self.closed(channel);
    }

    /// A block has the funding transaction of an abandoned channel after all.
    pub fn funded(&self, channel: &ChannelId) {
        if self.lock().remove(channel).is_some() {
            self.queue.kv(KvWrite::Remove { key: key(UNFUNDED, channel) });
        }
    }

    /// Forgets closed channels whose monitor is archived. `monitors` lists the others.
    pub fn keep(&self, monitors: &[ChannelId]) {
        let mut channels = self.lock();
        let gone = channels.extract_if(.., |id, stage| *stage == Stage::Closed && !monitors.contains(id));
        for (id, _) in gone {
            self.queue.kv(KvWrite::Remove { key: key(UNFUNDED, &id) });
        }
    }

    /// What we can still claim from a closed channel: nothing as long as the peer's funding output was never seen.
    pub fn left_in<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>) -> Vec<Balance> {
        let balances = monitor.get_claimable_balances();
        let unspent = balances.iter().any(|balance| matches!(balance, Balance::ClaimableOnChannelClose { .. }));
        match unspent && self.lock().contains_key(&monitor.channel_id()) {
            true => Vec::new(),
            false => balances,
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ChannelId, Stage>> {
        self.channels.lock()
    }
}

fn awaits_their_funding(channel: &ChannelDetails) -> bool {
    !channel.is_outbound && channel.confirmations.unwrap_or(0) == 0
}

fn key(namespace: &str, channel: &ChannelId) -> KvKey {
    KvKey { primary: namespace.to_owned(), secondary: String::new(), key: hex::encode(channel.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_that_closed_during_a_takeover_stays_unfunded() {
        let (queue, channel) = (Arc::new(CommitQueue::default()), ChannelId([1; 32]));
        let unfunded = Unfunded::load(queue.clone(), &[(key(AWAITED, &channel), vec![])].into(), &[]);
        assert!(unfunded.has_closed(&channel));
        let moved = [
            KvWrite::Put { key: key(UNFUNDED, &channel), value: vec![] },
            KvWrite::Remove { key: key(AWAITED, &channel) },
        ];
        assert_eq!(queue.pending().kv, moved);
    }
}
