//! Peers' `shutdown` messages that LDK must not see yet.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use lightning::ln::{msgs, types::ChannelId};
use tokio::time::Instant;

/// Forgets a peer when it disconnects, because the peer then repeats its `shutdown`.
#[derive(Default)]
pub struct DeferredShutdowns {
    /// Each with the time at which it came. The peer's other messages follow it at once, however slow the connection is.
    deferred: BTreeMap<Address, (msgs::Shutdown, Instant)>,
    /// The channels that a peer has resumed, and for which it may still repeat HTLCs.
    repeating: BTreeSet<Address>,
}

impl DeferredShutdowns {
    pub fn resumed(&mut self, peer: PublicKey, channel: ChannelId) {
        self.repeating.insert((peer, channel));
    }

    /// A `commitment_signed` follows the last HTLC that a peer repeats.
    pub fn signed(&mut self, peer: PublicKey, channel: ChannelId) {
        self.repeating.remove(&(peer, channel));
    }

    pub fn defer(&mut self, peer: PublicKey, msg: &msgs::Shutdown) {
        self.deferred.insert((peer, msg.channel_id), (msg.clone(), Instant::now()));
    }

    /// Takes out the `shutdown` of a channel, whether it is due or not.
    pub fn take(&mut self, peer: PublicKey, channel: ChannelId) -> Option<msgs::Shutdown> {
        self.deferred.remove(&(peer, channel)).map(|(msg, _)| msg)
    }

    /// Takes out the messages of peers that have finished repeating older ones, unless their channel `must_wait`. `is_over`
    /// decides the former for a peer whose `shutdown` came at the given time.
    pub fn take_due(
        &mut self,
        is_over: impl Fn(&PublicKey, Instant) -> bool,
        must_wait: impl Fn(&Address) -> bool,
    ) -> Vec<(PublicKey, msgs::Shutdown)> {
        let repeating = &self.repeating;
        let due = self.deferred.extract_if(.., |address, (_, since)| {
            (!repeating.contains(address) || is_over(&address.0, *since)) && !must_wait(address)
        });
        due.map(|((peer, _), (msg, _))| (peer, msg)).collect()
    }

    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.deferred.retain(|(other, _), _| other != peer);
        self.repeating.retain(|(other, _)| other != peer);
    }
}
