//! Signs our channels' policies (`channel_update`) outside of LDK's locks.
//!
//! LDK signs a policy each time a peer resumes a channel, one channel after the other and under the peer's lock. After
//! a takeover, that would cost a round trip to the signer for each channel, and payments would wait for the last one.
//! So LDK gets a placeholder immediately, and the gate replaces it before the message leaves.

use std::{
    cell::Cell,
    sync::{Arc, LazyLock},
};

use bitcoin::secp256k1::{
    PublicKey, Scalar,
    ecdh::SharedSecret,
    ecdsa::{RecoverableSignature, Signature},
    schnorr,
};
use holdfast_signer_client::RemoteKeys;
use lightning::{
    ln::{
        inbound_payment::ExpandedKey,
        msgs::{ChannelUpdate, MessageSendEvent, UnsignedChannelUpdate, UnsignedGossipMessage},
    },
    offers::invoice::UnsignedBolt12Invoice,
    sign::{EntropySource, NodeSigner, PeerStorageKey, ReceiveAuthKey, Recipient},
};
use lightning_invoice::RawBolt11Invoice;

/// Not a valid signature: a node that verifies it rejects the message.
static PLACEHOLDER: LazyLock<Signature> =
    LazyLock::new(|| Signature::from_compact(&[1; 64]).expect("both numbers are below the curve's order"));

thread_local! {
    static OPENS_ONIONS: Cell<bool> = const { Cell::new(true) };
}

/// During `call`, the manager gets random secrets for onions. So it fails their HTLCs back as malformed, unread.
pub fn without_opening_onions(call: impl FnOnce()) {
    OPENS_ONIONS.set(false);
    call();
    OPENS_ONIONS.set(true);
}

/// The node's keys, for the channel manager. Signs everything immediately, except policies.
pub struct PolicySigner(Arc<RemoteKeys>);

impl PolicySigner {
    pub fn new(keys: Arc<RemoteKeys>) -> Self {
        Self(keys)
    }
}

impl NodeSigner for PolicySigner {
    fn sign_gossip_message(&self, message: UnsignedGossipMessage) -> Result<Signature, ()> {
        match message {
            UnsignedGossipMessage::ChannelUpdate(_) => Ok(*PLACEHOLDER),
            other => self.0.sign_gossip_message(other),
        }
    }

    fn get_expanded_key(&self) -> ExpandedKey {
        self.0.get_expanded_key()
    }

    fn get_peer_storage_key(&self) -> PeerStorageKey {
        self.0.get_peer_storage_key()
    }

    fn get_receive_auth_key(&self) -> ReceiveAuthKey {
        self.0.get_receive_auth_key()
    }

    fn get_node_id(&self, recipient: Recipient) -> Result<PublicKey, ()> {
        self.0.get_node_id(recipient)
    }

    fn ecdh(&self, recipient: Recipient, other_key: &PublicKey, tweak: Option<&Scalar>) -> Result<SharedSecret, ()> {
        if OPENS_ONIONS.get() {
            self.0.ecdh(recipient, other_key, tweak)
        } else {
            Ok(SharedSecret::from_bytes(self.0.get_secure_random_bytes()))
        }
    }

    fn sign_invoice(&self, invoice: &RawBolt11Invoice, recipient: Recipient) -> Result<RecoverableSignature, ()> {
        self.0.sign_invoice(invoice, recipient)
    }

    fn sign_bolt12_invoice(&self, invoice: &UnsignedBolt12Invoice) -> Result<schnorr::Signature, ()> {
        self.0.sign_bolt12_invoice(invoice)
    }

    fn sign_message(&self, message: &[u8]) -> Result<String, ()> {
        self.0.sign_message(message)
    }
}

/// Replaces the placeholder in a message that is about to leave.
pub fn complete(event: &mut MessageSendEvent, sign: impl FnOnce(&UnsignedChannelUpdate) -> Signature) {
    if let Some(update) = unsigned(event) {
        update.signature = sign(&update.contents);
    }
}

/// The message's policy, if it still has the placeholder.
pub fn unsigned(event: &mut MessageSendEvent) -> Option<&mut ChannelUpdate> {
    policy(event).filter(|update| update.signature == *PLACEHOLDER)
}

fn policy(event: &mut MessageSendEvent) -> Option<&mut ChannelUpdate> {
    match event {
        MessageSendEvent::SendChannelUpdate { msg, .. } | MessageSendEvent::BroadcastChannelUpdate { msg } => Some(msg),
        MessageSendEvent::BroadcastChannelAnnouncement { update_msg, .. } => update_msg.as_mut(),
        MessageSendEvent::SendChannelAnnouncement { update_msg, .. } => Some(update_msg),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use lightning::ln::msgs::{ChannelAnnouncement, UnsignedChannelAnnouncement};

    use super::*;
    use holdfast_wire::testing::channel_update;

    #[test]
    fn every_placeholder_is_replaced() {
        let msg = ChannelUpdate { signature: *PLACEHOLDER, ..channel_update(7) };
        let node_id = "02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619".parse().unwrap();
        let announcement = || {
            let contents = UnsignedChannelAnnouncement {
                features: lightning::types::features::ChannelFeatures::empty(),
                chain_hash: msg.contents.chain_hash,
                short_channel_id: 7,
                node_id_1: lightning::routing::gossip::NodeId::from_pubkey(&node_id),
                node_id_2: lightning::routing::gossip::NodeId::from_pubkey(&node_id),
                bitcoin_key_1: lightning::routing::gossip::NodeId::from_pubkey(&node_id),
                bitcoin_key_2: lightning::routing::gossip::NodeId::from_pubkey(&node_id),
                excess_data: vec![],
            };
            let [node_signature_1, node_signature_2, bitcoin_signature_1, bitcoin_signature_2] = [*PLACEHOLDER; 4];
            ChannelAnnouncement {
                node_signature_1,
                node_signature_2,
                bitcoin_signature_1,
                bitcoin_signature_2,
                contents,
            }
        };
        let signature = Signature::from_compact(&[2; 64]).unwrap();
        for mut event in [
            MessageSendEvent::SendChannelUpdate { node_id, msg: msg.clone() },
            MessageSendEvent::BroadcastChannelUpdate { msg: msg.clone() },
            MessageSendEvent::SendChannelAnnouncement { node_id, msg: announcement(), update_msg: msg.clone() },
            MessageSendEvent::BroadcastChannelAnnouncement { msg: announcement(), update_msg: Some(msg.clone()) },
        ] {
            complete(&mut event, |contents| {
                assert_eq!(*contents, msg.contents);
                signature
            });
            assert_eq!(policy(&mut event).unwrap().signature, signature);
            complete(&mut event, |_| panic!("signed already"));
        }
    }
}
