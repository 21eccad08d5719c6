//! Look-ups and sums over the channels' records, so that a request takes no longer in a node with many channels.

use std::collections::BTreeSet;

use holdfast_signer_rules::{
    bound::memory_limit::channel_bytes,
    channel::{ChannelState, Digest, FundingOutpoint},
};

#[derive(Clone, Default)]
pub(super) struct Index {
    pub(super) payments: ChannelsBy<Digest>,
    pub(super) fundings: ChannelsBy<FundingOutpoint>,
    /// The channels that have HTLCs.
    pub(super) busy: BTreeSet<[u8; 32]>,
    /// The memory of the channels and of their revoked HTLCs.
    pub(super) bytes: u64,
}

impl Index {
    /// Follows a change of a channel's record.
    pub(super) fn replace(&mut self, keys_id: [u8; 32], before: &ChannelState, next: &ChannelState) {
        // Most steps change only the states of HTLCs.
        let [old, new] = [before, next].map(|of| of.ledger.htlcs().map(|(htlc, _)| htlc.hash));
        if !old.eq(new) {
            self.payments.replace(keys_id, [before, next].map(|of| of.ledger.hashes()));
        }
        self.fundings.replace(keys_id, [before, next].map(|of| of.fundings.iter().map(|it| it.outpoint).collect()));
        if next.ledger.htlcs().next().is_some() {
            self.busy.insert(keys_id);
        } else {
            self.busy.remove(&keys_id);
        }
        self.bytes = self.bytes + channel_bytes(next) - channel_bytes(before);
    }
}

#[derive(Clone)]
pub(super) struct ChannelsBy<K>(BTreeSet<(K, [u8; 32])>);

impl<K: Copy + Ord> ChannelsBy<K> {
    pub(super) fn get(&self, key: K) -> impl Iterator<Item = [u8; 32]> {
        self.0.range((key, [0; 32])..=(key, [u8::MAX; 32])).map(|(_, keys_id)| *keys_id)
    }

    fn replace(&mut self, keys_id: [u8; 32], [before, next]: [BTreeSet<K>; 2]) {
        for gone in before.difference(&next) {
            self.0.remove(&(*gone, keys_id));
        }
        self.0.extend(next.difference(&before).map(|new| (*new, keys_id)));
    }
}

impl<K> Default for ChannelsBy<K> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}
