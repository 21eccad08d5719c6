//! The traits that the rest of the leader implements for the hub.

use bitcoin::{constants::ChainHash, secp256k1::PublicKey};
use holdfast_proto::front::v1;
use holdfast_wire::{bolt8::Secret, gossip::Gossip};
use lightning::{
    ln::msgs::{Init, MessageSendEvent, OnionMessage},
    types::features::InitFeatures,
};
use tokio::sync::{broadcast, mpsc};

use crate::incoming::{ChannelMessage, Incoming};

/// LDK's message handlers, and the node key. All methods but the first three may block.
///
/// While the hub calls [`Self::connected`] or [`Self::disconnected`], it passes no message in either direction. So a
/// message that was meant for one connection never reaches the next.
pub trait Node: Send + Sync {
    fn node_id(&self) -> PublicKey;
    fn chain(&self) -> ChainHash;
    fn features(&self) -> InitFeatures;

    fn ecdh(&self, point: &PublicKey) -> Secret;
    fn relation(&self, peer: &PublicKey) -> Relation;
    /// Whether the peer may connect. Does not block.
    fn admits(&self, _peer: PublicKey, _relation: Relation) -> bool {
        true
    }

    /// Returns false if the node does not want the peer.
    fn connected(&self, peer: PublicKey, init: &Init, inbound: bool) -> bool;
    fn disconnected(&self, peer: PublicKey);

    /// Sees the messages that have come together, before the first is received.
    fn foresee(&self, _peer: PublicKey, _messages: &[Incoming]) {}
    fn receive(&self, peer: PublicKey, message: ChannelMessage);
    fn receive_onion(&self, peer: PublicKey, message: &OnionMessage);

    /// Takes everything that the node wants to send, except onion messages.
    fn outgoing(&self) -> Vec<MessageSendEvent>;
    fn outgoing_onion(&self, peer: PublicKey) -> Option<OnionMessage>;
}

/// Whether the node has a channel with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    NoChannel,
    /// Only channels that are not confirmed. These cost a peer nothing.
    Opening,
    Channel,
}

/// The leader's network graph. It decides which gossip is valid.
pub trait Graph: Send + Sync {
    /// Receives unverified gossip.
    fn offers(&self) -> mpsc::Sender<Gossip>;
    /// Takes gossip about the node's own channels, or about the node itself. Does not block.
    fn publish(&self, gossip: Gossip);
    /// Each message that the graph accepts, and the channels that close, from now on.
    fn changes(&self) -> broadcast::Receiver<v1::GossipResponse>;
    /// All signed messages, each channel before its policies and nodes. This and the iterator may block.
    fn messages(&self) -> Box<dyn Iterator<Item = Vec<u8>> + Send>;
}
