//! Makes all channels with one peer charge the highest of their prices.
//!
//! LDK checks a forward's fee against the channel that the payer names, and then takes any channel with that peer. So the
//! lowest price would apply to all of them. A channel keeps its own price in a record, and returns to it when it can.

use std::{collections::BTreeMap, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{kv::BufferedKv, queue::CommitLock, stored};
use lightning::{
    ln::channel_state::ChannelDetails,
    util::{config::ChannelConfigUpdate, errors::APIError},
};
use serde::{Deserialize, Serialize};

use crate::ldk::ChannelManager;

/// The namespace of each [`Raised`], by the channel's user id.
const NAMESPACE: &str = "raised-prices";

pub struct Prices {
    pub manager: Arc<ChannelManager>,
    pub kv: Arc<BufferedKv>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Price {
    base_msat: u32,
    ppm: u32,
}

#[derive(Serialize, Deserialize)]
struct Raised {
    own: Price,
    /// If the channel charges anything else, a release without these records has set its price since.
    to: Price,
}

impl Prices {
    /// Changes a channel's own policy.
    pub fn set(
        &self,
        locked: &CommitLock<'_>,
        channel: &ChannelDetails,
        update: &ChannelConfigUpdate,
    ) -> Result<(), APIError> {
        let (peer, cltv_expiry_delta) = (channel.counterparty.node_id, update.cltv_expiry_delta);
        let mut channels = self.with_own(self.manager.list_channels_with_counterparty(&peer));
        for (_, own) in channels.iter_mut().filter(|(one, _)| one.channel_id == channel.channel_id) {
            own.base_msat = update.forwarding_fee_base_msat.unwrap_or(own.base_msat);
            own.ppm = update.forwarding_fee_proportional_millionths.unwrap_or(own.ppm);
        }
        // In one step, because LDK honours only the one policy before the newest for a while.
        let update = ChannelConfigUpdate { cltv_expiry_delta, ..highest(&channels).update() };
        self.manager.update_partial_channel_config(&peer, &[channel.channel_id], &update)?;
        self.apply(locked, &channels);
        Ok(())
    }

    /// Call it when a peer has gained or lost a channel.
    pub fn level(&self, locked: &CommitLock<'_>, peer: &PublicKey) {
        self.apply(locked, &self.with_own(self.manager.list_channels_with_counterparty(peer)));
    }

    /// Call it at the start: the last leader may have been of a release that did not level.
    pub fn level_all(&self, locked: &CommitLock<'_>) {
        let mut by_peer = BTreeMap::<_, Vec<_>>::new();
        for channel in self.manager.list_channels() {
            by_peer.entry(channel.counterparty.node_id).or_default().push(channel);
        }
        by_peer.into_values().for_each(|parallel| self.apply(locked, &self.with_own(parallel)));
    }

    pub fn forget(&self, _: &CommitLock<'_>, user_channel_id: u128) {
        if self.kv.get(NAMESPACE, &name(user_channel_id)).is_some() {
            self.kv.delete(NAMESPACE, &name(user_channel_id));
        }
    }

    fn with_own(&self, channels: Vec<ChannelDetails>) -> Vec<(ChannelDetails, Price)> {
        let with_own = |channel: ChannelDetails| {
            let now = Price::of(&channel);
            let raised =
                stored::read_or_skip(&self.kv, NAMESPACE, &name(channel.user_channel_id), stored::json::<Raised>);
            (channel, raised.filter(|raised| raised.to == now).map_or(now, |raised| raised.own))
        };
        channels.into_iter().map(with_own).collect()
    }

    fn apply(&self, locked: &CommitLock<'_>, channels: &[(ChannelDetails, Price)]) {
        let to = highest(channels);
        for (channel, own) in channels {
            if Price::of(channel) != to {
                let (peer, id) = (channel.counterparty.node_id, channel.channel_id);
                tracing::info!(channel = %id, base_msat = to.base_msat, ppm = to.ppm, "a channel has a new price");
                // Fails if the channel has closed, or got its final id. Either brings an event that levels again.
                let _ = self.manager.update_partial_channel_config(&peer, &[id], &to.update());
            }
            match serde_json::to_vec(&Raised { own: *own, to }) {
                Ok(record) if *own != to => self.kv.put(NAMESPACE, &name(channel.user_channel_id), record),
                _ => self.forget(locked, channel.user_channel_id),
            }
        }
    }
}

impl Price {
    fn of(channel: &ChannelDetails) -> Self {
        let config = channel.config.unwrap_or_default();
        Self { base_msat: config.forwarding_fee_base_msat, ppm: config.forwarding_fee_proportional_millionths }
    }

    fn update(self) -> ChannelConfigUpdate {
        ChannelConfigUpdate {
            forwarding_fee_base_msat: Some(self.base_msat),
            forwarding_fee_proportional_millionths: Some(self.ppm),
            ..Default::default()
        }
    }
}

fn highest(channels: &[(ChannelDetails, Price)]) -> Price {
    channels.iter().fold(Price::default(), |most, (_, own)| Price {
        base_msat: most.base_msat.max(own.base_msat),
        ppm: most.ppm.max(own.ppm),
    })
}

fn name(user_channel_id: u128) -> String {
    format!("{user_channel_id:032x}")
}
