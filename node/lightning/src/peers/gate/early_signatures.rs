//! Peers' `announcement_signatures` that LDK cannot use yet.
//!
//! Core Lightning sends them only once, and they can overtake its `channel_ready`. LDK drops them until the channel is
//! ready, and would never announce it. And if a reorganisation has moved the channel for only one side, LDK takes them for
//! forged and closes the channel. So they wait until we send our own for the same short channel id.

use std::collections::BTreeMap;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use lightning::ln::{
    msgs::{AnnouncementSignatures, MessageSendEvent},
    types::ChannelId,
};

use super::view::ChannelView;

/// LDK's `channel_reestablish` asks for the signatures as soon as we have seen the channel confirm. Core Lightning crashes if it
/// has not. A peer that has not sent `channel_ready` yet sends them by itself.
pub fn ask_only_when_ready(manager: &(impl ChannelView + ?Sized), event: &mut MessageSendEvent) {
    if let MessageSendEvent::SendChannelReestablish { node_id, msg } = event
        && let Some(locked) = msg.my_current_funding_locked.as_mut().filter(|locked| locked.retransmit_flags != 0)
        && manager.short_id(node_id, &msg.channel_id).is_none()
    {
        locked.retransmit_flags = 0;
    }
}

/// Forgets a peer when it disconnects, because it then answers our signatures with its own (BOLT 7).
#[derive(Default)]
pub struct EarlySignatures(BTreeMap<Address, AnnouncementSignatures>);

impl EarlySignatures {
    /// Keeps signatures only for the `channels` that the peer has now.
    pub fn keep(&mut self, peer: PublicKey, msg: &AnnouncementSignatures, channels: &[ChannelId]) {
        self.0.insert((peer, msg.channel_id), msg.clone());
        self.0.retain(|(other, channel), _| *other != peer || channels.contains(channel));
    }

    pub fn take(&mut self, address: Address, short_channel_id: u64) -> Option<AnnouncementSignatures> {
        let fits = self.0.get(&address)?.short_channel_id == short_channel_id;
        fits.then(|| self.0.remove(&address))?
    }

    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.0.retain(|(other, _), _| other != peer);
    }
}
