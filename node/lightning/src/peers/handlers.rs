//! LDK's message handlers, as the hub sees them.

use std::sync::Arc;

use bitcoin::{constants::ChainHash, secp256k1::PublicKey};
use holdfast_gossip::{Logger, MessageRouter, Router, intake::Intake};
use holdfast_hub::{ChannelMessage, Graph, Incoming, Node, Relation};
use holdfast_requests::quarantine::{Quarantine, Suspect, trail::blame};
use holdfast_signer_client::RemoteKeys;
use holdfast_wire::{bolt8::Secret, gossip::Gossip};
use lightning::{
    ln::{
        msgs::{BaseMessageHandler, ChannelMessageHandler, Init, MessageSendEvent, OnionMessage, OnionMessageHandler},
        peer_handler::IgnoringMessageHandler,
    },
    onion_message::offers::OffersMessageHandler,
    sign::{NodeSigner, Recipient},
    types::features::{InitFeatures, NodeFeatures},
};

use super::{
    gate::MessageGate, next_node::NextNode, onion_limiter::OnionLimiter, short_ids::ShortIds, storage::PeerStorage,
};
use crate::ldk::ChannelManager;

pub type OnionMessenger = lightning::onion_message::messenger::OnionMessenger<
    Arc<RemoteKeys>,
    Arc<RemoteKeys>,
    Logger,
    Arc<NextNode>,
    Arc<MessageRouter>,
    OffersHandler,
    Arc<ChannelManager>,
    IgnoringMessageHandler,
    IgnoringMessageHandler,
>;

/// Handles messages about offers. The `payments` group implements it.
pub type OffersHandler = Arc<dyn OffersMessageHandler + Send + Sync>;

pub struct Handlers {
    pub manager: Arc<ChannelManager>,
    pub gate: MessageGate<Arc<ChannelManager>>,
    pub onion_messenger: Arc<OnionMessenger>,
    pub onion_limiter: OnionLimiter,
    pub short_ids: ShortIds,
    /// Not LDK's chain monitor, which would leave channel state with peers.
    pub storage: Arc<PeerStorage>,
    pub gossip: Arc<Intake>,
    pub router: Arc<Router>,
    pub keys: Arc<RemoteKeys>,
    pub chain: ChainHash,
    pub quarantine: Arc<Quarantine>,
}

impl Handlers {
    /// The features for the node's announcement.
    pub fn node_features(&self) -> NodeFeatures {
        let mut features = NodeFeatures::empty();
        features.set_gossip_queries_optional();
        self.all().iter().fold(features, |features, handler| features | handler.provided_node_features())
    }

    fn all(&self) -> [&dyn BaseMessageHandler; 3] {
        [&self.gate, &*self.onion_messenger, &*self.storage]
    }

    fn pass_on(&self, peer: PublicKey, message: ChannelMessage) {
        // At this call, LDK repeats each open request for an invoice, once, and the repeat is dialled. Only a new connection
        // suggests that a request was lost. Otherwise, a timer makes the call.
        if matches!(message, ChannelMessage::ChannelReestablish(_)) {
            self.gate.message_received();
        }
        if let ChannelMessage::ChannelUpdate(policy) = &message {
            // About another peer's private channel, LDK would answer with an error that gives the channel away.
            let Some(is_public) = self.is_public_channel(&peer, policy.contents.short_channel_id) else { return };
            // A forged policy for our side must not take the place of our own.
            if is_public && (policy.contents.channel_flags & 1 == 0) == (peer.serialize() < self.node_id().serialize())
            {
                self.gossip.publish(Gossip::Policy((**policy).clone()));
            }
        }
        if let ChannelMessage::UpdateFailHTLC(failure) = &message {
            self.router.saw_failure(failure, || self.manager.list_channels_with_counterparty(&peer));
        }
        message.deliver(peer, &self.gate);
    }

    /// Returns `None` if no channel with the peer has this id. The peer's own aliases do not count, because it could choose
    /// the id of another channel.
    fn is_public_channel(&self, peer: &PublicKey, id: u64) -> Option<bool> {
        self.short_ids.is_public(*peer, id, tokio::time::Instant::now(), || {
            let channels = self.manager.list_channels_with_counterparty(peer);
            let real = channels.iter().filter_map(|channel| Some((channel.short_channel_id?, channel.is_announced)));
            let aliases = channels.iter().filter_map(|channel| Some((channel.outbound_scid_alias?, false)));
            real.chain(aliases).collect()
        })
    }
}

impl Node for Handlers {
    fn node_id(&self) -> PublicKey {
        self.keys.node_id()
    }

    fn chain(&self) -> ChainHash {
        self.chain
    }

    fn features(&self) -> InitFeatures {
        let mut features = InitFeatures::empty();
        features.set_gossip_queries_optional();
        // The handlers offer every peer the same features.
        self.all().iter().fold(features, |features, handler| features | handler.provided_init_features(self.node_id()))
    }

    fn ecdh(&self, point: &PublicKey) -> Secret {
        // Cannot fail: for the node's own key, the client waits for a signer or ends the process.
        self.keys.ecdh(Recipient::Node, point, None).expect("ECDH with the node key").secret_bytes().into()
    }

    fn relation(&self, peer: &PublicKey) -> Relation {
        relation(&self.manager, peer)
    }

    fn admits(&self, peer: PublicKey, relation: Relation) -> bool {
        self.quarantine.admits(peer, relation)
    }

    fn connected(&self, peer: PublicKey, init: &Init, inbound: bool) -> bool {
        let handlers = self.all();
        let refuses = |handler: &&dyn BaseMessageHandler| handler.peer_connected(peer, init, inbound).is_err();
        let refusing = blame(Suspect::Peer(peer), || handlers.iter().position(refuses));
        handlers[..refusing.unwrap_or(0)].iter().for_each(|handler| handler.peer_disconnected(peer));
        refusing.is_none()
    }

    fn disconnected(&self, peer: PublicKey) {
        blame(Suspect::Peer(peer), || self.all().iter().for_each(|handler| handler.peer_disconnected(peer)));
        self.onion_limiter.forget(&peer);
    }

    fn foresee(&self, peer: PublicKey, messages: &[Incoming]) {
        self.keys.prefetch_ecdh(messages.iter().filter_map(|message| match message {
            Incoming::Channel(ChannelMessage::UpdateAddHTLC(htlc)) if self.gate.is_live(peer, htlc.channel_id) => {
                htlc.onion_routing_packet.public_key.ok()
            }
            _ => None,
        }));
    }

    fn receive(&self, peer: PublicKey, message: ChannelMessage) {
        blame(Suspect::Peer(peer), || self.pass_on(peer, message));
    }

    fn receive_onion(&self, peer: PublicKey, message: &OnionMessage) {
        if !self.quarantine.holds(&Suspect::OnionMessages)
            && self.onion_limiter.may_open(peer, self.relation(&peer) == Relation::Channel)
        {
            blame(Suspect::OnionMessages, || self.onion_messenger.handle_onion_message(peer, message));
        }
    }

    fn outgoing(&self) -> Vec<MessageSendEvent> {
        self.all().iter().flat_map(|handler| handler.get_and_clear_pending_msg_events()).collect()
    }

    fn outgoing_onion(&self, peer: PublicKey) -> Option<OnionMessage> {
        self.onion_messenger.next_onion_message_for_peer(peer)
    }
}

pub fn relation(manager: &ChannelManager, peer: &PublicKey) -> Relation {
    match manager.list_channels_with_counterparty(peer) {
        channels if channels.is_empty() => Relation::NoChannel,
        // A channel that is closing is no longer ready.
        channels if channels.iter().any(|c| c.is_channel_ready || c.confirmations > Some(0)) => Relation::Channel,
        _ => Relation::Opening,
    }
}
