//! Peers' `shutdown` messages that LDK must not see yet.

use std::collections::BTreeMap;

use bitcoin::secp256k1::PublicKey;
use lightning::ln::{msgs, types::ChannelId};
use tokio::time::Instant;

use crate::commit::held_messages::Address;

/// Forgets a peer when it disconnects, because the peer then repeats its `shutdown`.
#[derive(Default)]
pub struct DeferredShutdowns {
    deferred: BTreeMap<Address, msgs::Shutdown>,
    /// When the peer resumed a channel.
    resumed: BTreeMap<Address, Instant>,
}

impl DeferredShutdowns {
    pub fn resumed(&mut self, peer: PublicKey, channel: ChannelId) {
        self.resumed.insert((peer, channel), Instant::now());
    }

    pub fn defer(&mut self, peer: PublicKey, msg: &msgs::Shutdown) {
        self.deferred.insert((peer, msg.channel_id), msg.clone());
    }

    /// Takes out the `shutdown` of a channel, whether it is due or not.
    pub fn take(&mut self, peer: PublicKey, channel: ChannelId) -> Option<msgs::Shutdown> {
        self.deferred.remove(&(peer, channel))
    }

    /// Takes out the messages of peers that have finished repeating older ones. `is_over` decides that for a peer that
    /// resumed its channel at the given time.
    pub fn take_due(&mut self, is_over: impl Fn(&PublicKey, Instant) -> bool) -> Vec<(PublicKey, msgs::Shutdown)> {
        let resumed = &self.resumed;
        let due = |address: &Address| resumed.get(address).is_none_or(|since| is_over(&address.0, *since));
        self.deferred.extract_if(.., |address, _| due(address)).map(|((peer, _), msg)| (peer, msg)).collect()
    }

    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.deferred.retain(|(other, _), _| other != peer);
        self.resumed.retain(|(other, _), _| other != peer);
    }
}
