//! Finds channels whose peer has yet to resume them. Each payment asks, and LDK takes milliseconds to list a thousand channels.

use std::collections::BTreeSet;

use bitcoin::secp256k1::PublicKey;
use holdfast_lightning::ldk::ChannelManager;
use parking_lot::{Mutex, MutexGuard};

/// The peers whose channels were not all seen usable since they disconnected. `None` stands for all peers.
#[derive(Default)]
pub struct AbsentPeers(Mutex<Option<BTreeSet<PublicKey>>>);

impl AbsentPeers {
    /// Call it when LDK knows that a peer with a channel has disconnected.
    pub fn add(&self, peer: PublicKey) {
        self.peers().iter_mut().for_each(|peers| _ = peers.insert(peer));
    }

    /// Whether a peer who `counts` has a channel that is ready, but not usable.
    pub fn any(&self, manager: &ChannelManager, counts: impl Fn(&PublicKey) -> bool) -> bool {
        let all = || manager.list_channels().iter().map(|channel| channel.counterparty.node_id).collect();
        let candidates = self.peers().get_or_insert_with(all).clone();
        candidates.into_iter().filter(counts).any(|peer| {
            // Held meanwhile, so that the removal cannot undo a newer `add`.
            let mut peers = self.peers();
            let channels = manager.list_channels_with_counterparty(&peer);
            if channels.iter().all(|channel| channel.is_usable) {
                peers.iter_mut().for_each(|peers| _ = peers.remove(&peer));
            }
            channels.iter().any(|channel| channel.is_channel_ready && !channel.is_usable)
        })
    }

    fn peers(&self) -> MutexGuard<'_, Option<BTreeSet<PublicKey>>> {
        self.0.lock()
    }
}
