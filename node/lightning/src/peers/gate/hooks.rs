//! Lets the rest of the node decide about resumed channels, and tells it about incoming HTLCs.

use std::time::Duration;

use bitcoin::secp256k1::PublicKey;
use lightning::ln::{
    msgs::{self, MessageSendEvent},
    types::ChannelId,
};
use tokio::time::Instant;

/// How long after its `shutdown` a peer may still repeat messages of the last connection. It sends them all at once.
const REPEATING: Duration = Duration::from_secs(2);

pub trait GateHooks: Send + Sync {
    /// Whether a channel may be resumed. Called for each outgoing `channel_reestablish`.
    fn may_resume(&self, _message: &msgs::ChannelReestablish) -> bool {
        true
    }

    /// Whether a peer's `channel_reestablish` proves that our state of the channel is old. Blocks.
    fn proves_old_state(&self, _peer: &PublicKey, _message: &msgs::ChannelReestablish) -> bool {
        false
    }

    /// Called when a peer has resumed a channel that LDK does not know, before the peer is told so.
    fn unknown(&self, _peer: &PublicKey, _channel: &ChannelId) {}

    /// Whether [`Self::may_resume`] has refused the channel, or only a newer copy of our state can have it.
    fn is_suspended(&self, _peer: &PublicKey, _channel: &ChannelId) -> bool {
        false
    }

    /// Whether a peer whose `shutdown` came at `since` has finished repeating messages of the last connection.
    fn has_repeated(&self, _peer: &PublicKey, since: Instant) -> bool {
        since.elapsed() >= REPEATING
    }

    /// Whether the signer had signed a cooperative close of the channel when this term began. It signs no new commitment
    /// afterwards, so nothing may be added to the channel.
    fn close_signed(&self, _channel: &ChannelId) -> bool {
        false
    }

    /// Runs `resume` while no HTLC is added to any channel.
    fn without_adding(&self, resume: &mut dyn FnMut()) {
        resume();
    }

    /// Completes a message that is about to leave.
    fn complete(&self, _message: &mut MessageSendEvent) {}

    /// Called when a peer has sent an HTLC over its channel with us. LDK will open the HTLC's onion soon.
    fn htlc_arrived(&self, _message: &msgs::UpdateAddHTLC) {}

    /// Whether it is certain that LDK will not forward an HTLC that has arrived. May take `linger` longer than usual.
    fn ends_here(&self, _message: &msgs::UpdateAddHTLC, _linger: Duration) -> bool {
        false
    }

    /// Whether the HTLC's onion has a [`final_hop`](super::final_hop) that LDK must not see. Blocks.
    fn has_fatal_onion(&self, _message: &msgs::UpdateAddHTLC) -> bool {
        false
    }

    /// Called before LDK handles a peer's `channel_ready` for a channel that exists.
    fn channel_ready(&self, _peer: PublicKey) {}

    /// Called when LDK has handled a peer's `commitment_signed`.
    fn committed_by(&self, _peer: PublicKey) {}

    /// Called when LDK knows that a peer with a channel has disconnected.
    fn disconnected(&self, _peer: PublicKey) {}
}

/// Keeps every default.
pub(crate) struct NoHooks;

impl GateHooks for NoHooks {}
