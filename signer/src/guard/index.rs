//! Look-ups and sums over the channels' records, so that a request takes no longer in a node with many channels.

use std::collections::BTreeSet;

use crate::rules::{
    bound::quota::channel_bytes,
    chain::FUNDING_DEPTH,
    channel::{ChannelState, Digest, FundingOutpoint},
    closing::cost::burnable_msat,
};

#[derive(Clone, Default)]
pub(super) struct Index {
    pub(super) payments: ChannelsBy<Digest>,
    pub(super) fundings: ChannelsBy<FundingOutpoint>,
    /// The channels that have HTLCs, and those that have settled ones.
    pub(super) busy: BTreeSet<[u8; 32]>,
    pub(super) settling: BTreeSet<[u8; 32]>,
    pub(super) sums: Sums,
}

impl Index {
    /// Follows a change of a channel's record.
    pub(super) fn replace(&mut self, keys_id: [u8; 32], before: &ChannelState, next: &ChannelState, tip: u32) {
        self.payments.replace(keys_id, [before, next].map(|of| of.ledger.hashes()));
        self.fundings.replace(keys_id, [before, next].map(|of| of.fundings.iter().map(|it| it.outpoint).collect()));
        let is_busy = next.ledger.htlcs().next().is_some();
        for (set, belongs) in [(&mut self.busy, is_busy), (&mut self.settling, next.ledger.has_settled_htlcs())] {
            if belongs {
                set.insert(keys_id);
            } else {
                set.remove(&keys_id);
            }
        }
        self.sums.bytes = self.sums.bytes + channel_bytes(next) - channel_bytes(before);
        self.sums.booked_msat += booked_msat(next, tip) - booked_msat(before, tip);
        self.sums.burnable_msat += i128::from(burnable_msat(next)) - i128::from(burnable_msat(before));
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

#[derive(Clone, Copy, Default)]
pub(super) struct Sums {
    /// The memory of the channels and of their revoked HTLCs.
    pub(super) bytes: u64,
    /// Our balance in the open channels if every unresolved payment fails.
    pub(super) booked_msat: i128,
    /// The most of our money that closes and claims could burn.
    pub(super) burnable_msat: i128,
}

impl Sums {
    /// A new tip can open a channel without a change of its record.
    pub(super) fn rebook<'a>(&mut self, channels: impl Iterator<Item = &'a ChannelState>, tip: u32) {
        self.booked_msat = channels.map(|channel| booked_msat(channel, tip)).sum();
    }
}

fn booked_msat(channel: &ChannelState, tip: u32) -> i128 {
    if channel.ledger.is_enforceable() && is_open(channel, tip) { channel.ledger.book_msat().into() } else { 0 }
}

/// A replica can call any channel ours, so one forged block must not be enough.
pub(super) fn is_open(ChannelState { sightings, .. }: &ChannelState, tip: u32) -> bool {
    sightings.spent.is_none() && sightings.funded.is_none_or(|height| height + FUNDING_DEPTH <= tip + 1)
}
