//! Repeats our policy for a private channel under the peer's alias.
//!
//! LDK names the channel by its real short id. Eclair knows a private channel only by aliases, drops that policy, and can
//! then put no route hint into its invoices. BOLT 7 allows either name.

use std::{collections::HashMap, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_signer_client::RemoteKeys;
use lightning::ln::msgs::{MessageSendEvent, UnsignedChannelUpdate};

use crate::ldk::ChannelManager;

pub struct Aliases {
    pub manager: Arc<ChannelManager>,
    pub keys: Arc<RemoteKeys>,
}

impl Aliases {
    /// Call it while the policies still have their placeholders for signatures.
    pub(super) fn repeat(&self, events: &mut Vec<MessageSendEvent>) {
        // A peer that resumes a hundred channels gets a hundred policies at once.
        let mut listed = HashMap::new();
        let alias_of = |peer: &PublicKey, id: u64| {
            let channels = listed.entry(*peer).or_insert_with(|| self.manager.list_channels_with_counterparty(peer));
            channels.iter().find(|one| !one.is_announced && one.short_channel_id == Some(id))?.inbound_scid_alias
        };
        repeat(events, alias_of, |policy| self.keys.prefetch_channel_update(policy));
    }
}

fn repeat(
    events: &mut Vec<MessageSendEvent>,
    mut alias_of: impl FnMut(&PublicKey, u64) -> Option<u64>,
    prefetch: impl Fn(&UnsignedChannelUpdate),
) {
    let copy = |event: &MessageSendEvent| {
        let MessageSendEvent::SendChannelUpdate { node_id, msg } = event else { return None };
        let mut msg = msg.clone();
        msg.contents.short_channel_id = alias_of(node_id, msg.contents.short_channel_id)?;
        prefetch(&msg.contents);
        Some(MessageSendEvent::SendChannelUpdate { node_id: *node_id, msg })
    };
    let copies: Vec<_> = events.iter().filter_map(copy).collect();
    events.extend(copies);
}

#[cfg(test)]
mod tests {
    use holdfast_wire::{bolt8::Keypair, testing::channel_update};

    use super::*;

    #[test]
    fn only_a_policy_with_an_alias_goes_out_under_both_names() {
        let node_id = Keypair::random().public;
        let mut events =
            Vec::from([7, 8].map(|id| MessageSendEvent::SendChannelUpdate { node_id, msg: channel_update(id) }));
        repeat(&mut events, |_, id| (id == 7).then_some(70), |policy| assert_eq!(policy.short_channel_id, 70));
        let id = |event: &MessageSendEvent| match event {
            MessageSendEvent::SendChannelUpdate { msg, .. } => msg.contents.short_channel_id,
            _ => 0,
        };
        assert_eq!(events.iter().map(id).collect::<Vec<_>>(), [7, 8, 70]);
    }
}
