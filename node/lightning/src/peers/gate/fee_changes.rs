//! Keeps our `shutdown` behind our answer to a peer's new fee rate.
//!
//! Core Lightning sends `update_fee`, `commitment_signed` and `shutdown` together when it closes an unused channel. LDK
//! answers the `shutdown` first, because the other answers wait for a commit. Core Lightning then begins to negotiate
//! the close, and disconnects over our `commitment_signed`, again after each reconnection.

use std::collections::BTreeMap;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use lightning::ln::msgs::MessageSendEvent;

#[derive(Default)]
pub struct FeeChanges(BTreeMap<Address, Change>);

#[derive(PartialEq)]
enum Change {
    Proposed,
    Signed,
}

impl FeeChanges {
    pub fn proposed(&mut self, address: Address) {
        self.0.entry(address).or_insert(Change::Proposed);
    }

    /// The peer has sent `commitment_signed`.
    pub fn signed(&mut self, address: Address) {
        self.0.entry(address).and_modify(|change| *change = Change::Signed);
    }

    /// Call this for each message that has left the manager.
    pub fn answered(&mut self, event: &MessageSendEvent) {
        if let MessageSendEvent::SendRevokeAndACK { node_id, msg } = event
            && self.is_unanswered(&(*node_id, msg.channel_id))
        {
            self.0.remove(&(*node_id, msg.channel_id));
        }
    }

    pub fn is_unanswered(&self, address: &Address) -> bool {
        self.0.get(address) == Some(&Change::Signed)
    }

    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.0.retain(|(other, _), _| other != peer);
    }
}
