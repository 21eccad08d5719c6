//! Knows how many HTLCs each channel takes, and tells operators about channels that are nearly full.

use std::collections::HashMap;

use holdfast_commit::encode::encode;
use holdfast_encoding::{EncodedManager, Slots};
use holdfast_gossip::first_hop::close_limits::CloseLimits;
use lightning::ln::{channel_state::ChannelDetails, channelmanager::AChannelManager, types::ChannelId};
use parking_lot::Mutex;

/// LDK shows the limits only in its encoding. They never change, so that is read once after each new channel.
#[derive(Default)]
pub struct KnownSlots {
    known: Mutex<HashMap<ChannelId, Slots>>,
    /// Forwards get their share of the slots that the node really uses.
    pub close_limits: CloseLimits,
}

impl KnownSlots {
    /// The channels that have a funding output, with their limits. Do not hold a lock of LDK.
    pub fn channels(&self, manager: &impl AChannelManager) -> Vec<(ChannelDetails, Slots)> {
        let manager = manager.get_cm();
        let mut channels = manager.list_channels();
        channels.retain(|channel| channel.funding_txo.is_some());
        let mut known = self.known.lock();
        if channels.iter().any(|channel| has_htlcs_or_is_ready(channel) && !known.contains_key(&channel.channel_id)) {
            let encoded = EncodedManager::parse(&encode(manager, 0)).into_iter().flat_map(|manager| manager.channels);
            *known = encoded.map(|channel| (channel.id, channel.slots)).collect();
            for channel in channels.iter().filter(|channel| has_htlcs_or_is_ready(channel)) {
                known.entry(channel.channel_id).or_default();
            }
        }
        let with_slots = |channel: ChannelDetails| {
            let slots = *known.get(&channel.channel_id)?;
            let outgoing = slots.outgoing.min(self.close_limits.slots(&channel));
            Some((channel, Slots { outgoing, ..slots }))
        };
        channels.into_iter().filter_map(with_slots).collect()
    }

    /// How full each channel is, in each direction.
    pub fn usage(&self, manager: &impl AChannelManager) -> Vec<SlotUsage> {
        let mut all = Vec::new();
        for (channel, slots) in self.channels(manager) {
            let usage = |direction, used, slots| SlotUsage { channel: channel.channel_id.0, direction, used, slots };
            all.push(usage("inbound", channel.pending_inbound_htlcs.len(), slots.incoming));
            all.push(usage("outbound", channel.pending_outbound_htlcs.len(), slots.outgoing));
        }
        all
    }
}

/// Strangers can begin channels for free, so those must cause no encoding. A closing channel is no longer ready.
fn has_htlcs_or_is_ready(channel: &ChannelDetails) -> bool {
    channel.is_channel_ready || !channel.pending_inbound_htlcs.is_empty()
}

#[derive(Clone, Debug)]
pub struct SlotUsage {
    pub channel: [u8; 32],
    pub direction: &'static str,
    pub used: usize,
    pub slots: u16,
}

impl SlotUsage {
    pub fn ratio(&self) -> f64 {
        self.used as f64 / f64::from(self.slots.max(1))
    }
}
