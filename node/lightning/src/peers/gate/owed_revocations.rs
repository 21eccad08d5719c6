//! Stops an unsolicited `revoke_and_ack` from a peer.
//!
//! LDK 0.2 accepts a revocation while our `commitment_signed` still waits inside it for a commit or for the signer. It
//! then sends the signatures of the commitment after that one, which no monitor knows: if the peer published it, we would
//! claim none of its HTLCs. So a revocation only passes if our `commitment_signed` has left.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::secp256k1::PublicKey;
use lightning::ln::msgs::{self, MessageSendEvent};

use crate::commit::held_messages::Address;

#[derive(Default)]
pub struct OwedRevocations {
    /// Channels whose peer has our `commitment_signed` and has not answered it.
    owed: BTreeSet<Address>,
    /// By channel, the commitment whose revocation we expect next, as our `channel_reestablish` says.
    expected: BTreeMap<Address, u64>,
}

impl OwedRevocations {
    /// LDK's own `channel_reestablish`, which exists before the peer's arrives.
    pub fn resuming(&mut self, peer: PublicKey, msg: &msgs::ChannelReestablish) {
        self.expected.insert((peer, msg.channel_id), msg.next_remote_commitment_number);
    }

    /// Call this for each message before it leaves.
    pub fn sent(&mut self, event: &MessageSendEvent) {
        if let MessageSendEvent::UpdateHTLCs { node_id, channel_id, updates } = event
            && !updates.commitment_signed.is_empty()
        {
            self.owed.insert((*node_id, *channel_id));
        }
    }

    /// The peer says which commitments it has. It repeats a revocation that did not reach us.
    pub fn resumed(&mut self, peer: PublicKey, msg: &msgs::ChannelReestablish) {
        let address = (peer, msg.channel_id);
        let expected = self.expected.get(&address);
        let owes = expected.is_some_and(|next| msg.next_local_commitment_number > next.saturating_add(1));
        match owes {
            true => self.owed.insert(address),
            false => self.owed.remove(&address),
        };
    }

    /// Whether the peer owes this revocation. It does not owe it a second time.
    pub fn settle(&mut self, peer: PublicKey, msg: &msgs::RevokeAndACK) -> bool {
        self.owed.remove(&(peer, msg.channel_id))
    }

    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.owed.retain(|(other, _)| other != peer);
        self.expected.retain(|(other, _), _| other != peer);
    }
}
