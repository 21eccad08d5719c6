//! Encodes LDK's message events for peers.

use bitcoin::secp256k1::PublicKey;
use holdfast_wire::{gossip::Gossip, message::encode};
use lightning::ln::msgs::{CommitmentUpdate, ErrorAction, MessageSendEvent};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outgoing {
    To { peer: PublicKey, messages: Vec<Vec<u8>>, hang_up: bool },
    Broadcast(Vec<Gossip>),
}

impl Outgoing {
    /// Takes over `next` if it is for the same peer, so that a revocation and the following signature share a packet.
    pub(crate) fn absorb(&mut self, next: &mut Self) -> bool {
        match (self, next) {
            (Self::To { peer, messages, hang_up: false }, Self::To { peer: other, messages: more, hang_up: false })
                if peer == other =>
            {
                messages.append(more);
                true
            }
            _ => false,
        }
    }
}

impl From<MessageSendEvent> for Outgoing {
    fn from(event: MessageSendEvent) -> Self {
        use MessageSendEvent::*;
        let to = |peer, messages| Self::To { peer, messages, hang_up: false };
        // Takes the events that carry one message for one peer.
        macro_rules! translate {
            ($($single:ident)*) => {
                match event {
                    $($single { node_id, msg } => to(node_id, vec![encode(&msg)]),)*
                    UpdateHTLCs { node_id, updates, .. } => to(node_id, commitment(&updates)),
                    HandleError { node_id, action } => complaint(node_id, action),
                    SendChannelAnnouncement { node_id, msg, update_msg } => {
                        to(node_id, vec![encode(&msg), encode(&update_msg)])
                    }
                    BroadcastChannelAnnouncement { msg, update_msg } => {
                        let policy = update_msg.map(Gossip::Policy);
                        Self::Broadcast([Gossip::Channel(msg.into())].into_iter().chain(policy).collect())
                    }
                    BroadcastChannelUpdate { msg } => Self::Broadcast(vec![Gossip::Policy(msg)]),
                    BroadcastNodeAnnouncement { msg } => Self::Broadcast(vec![Gossip::Node(msg)]),
                }
            };
        }
        translate! {
            SendOpenChannel SendOpenChannelV2 SendAcceptChannel SendAcceptChannelV2 SendFundingCreated SendFundingSigned
            SendChannelReady SendAnnouncementSignatures SendChannelUpdate SendChannelReestablish SendRevokeAndACK
            SendShutdown SendClosingSigned SendClosingComplete SendClosingSig
            SendStfu SendSpliceInit SendSpliceAck SendSpliceLocked
            SendTxAddInput SendTxAddOutput SendTxRemoveInput SendTxRemoveOutput SendTxComplete SendTxSignatures
            SendTxInitRbf SendTxAckRbf SendTxAbort
            SendChannelRangeQuery SendShortIdsQuery SendReplyChannelRange SendGossipTimestampFilter
            SendPeerStorage SendPeerStorageRetrieval
        }
    }
}

/// Removals come first, because new HTLCs may need the balance that they free.
fn commitment(update: &CommitmentUpdate) -> Vec<Vec<u8>> {
    (update.update_fulfill_htlcs.iter().map(encode))
        .chain(update.update_fail_htlcs.iter().map(encode))
        .chain(update.update_fail_malformed_htlcs.iter().map(encode))
        .chain(update.update_add_htlcs.iter().map(encode))
        .chain(update.update_fee.iter().map(encode))
        // Only a splice would have several.
        .chain(update.commitment_signed.iter().map(encode))
        .collect()
}

fn complaint(peer: PublicKey, action: ErrorAction) -> Outgoing {
    tracing::debug!(%peer, ?action, "complaining to a peer");
    let (message, hang_up) = match action {
        ErrorAction::SendErrorMessage { msg } => (Some(encode(&msg)), false),
        ErrorAction::SendWarningMessage { msg, .. } => (Some(encode(&msg)), false),
        ErrorAction::DisconnectPeer { msg } => (msg.as_ref().map(encode), true),
        ErrorAction::DisconnectPeerWithWarning { msg } => (Some(encode(&msg)), true),
        ErrorAction::IgnoreError | ErrorAction::IgnoreAndLog(_) | ErrorAction::IgnoreDuplicateGossip => (None, false),
    };
    Outgoing::To { peer, messages: message.into_iter().collect(), hang_up }
}
