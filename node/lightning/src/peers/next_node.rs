//! Finds the peer to which an onion message goes on, if it names one of our channels.
//!
//! Anybody can derive a channel's real id from an output in the chain. LDK would pass a message on by that id, and so tell
//! its sender that the output funds a private channel of ours. Only the channel's alias may name such a channel.

use std::sync::Arc;

use bitcoin::secp256k1::PublicKey;
use lightning::{blinded_path::NodeIdLookUp, ln::channel_state::ChannelDetails};

use crate::ldk::ChannelManager;

/// LDK's lookup, without the real ids of private channels.
pub struct NextNode(pub Arc<ChannelManager>);

impl NodeIdLookUp for NextNode {
    fn next_node_id(&self, id: u64) -> Option<PublicKey> {
        let peer = self.0.next_node_id(id)?;
        let is_named = |channel: &ChannelDetails| {
            channel.outbound_scid_alias == Some(id) || (channel.is_announced && channel.short_channel_id == Some(id))
        };
        self.0.list_channels_with_counterparty(&peer).iter().any(is_named).then_some(peer)
    }
}
