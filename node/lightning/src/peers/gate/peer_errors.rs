//! Keeps a channel open when its peer sends LND's `internal error`, and counts the repeats for the doctor.
//!
//! LDK force-closes a channel on any `error`. LND sends this one after a fault that leaves the channel intact, for example
//! when it shuts down during a payment. It then stays connected, but ignores the channel until the next connection. So we
//! disconnect, and the dialer reconnects with growing pauses. LDK still closes the channel if an HTLC reaches its deadline.

use std::{collections::BTreeMap, ops::Deref, time::Duration};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use lightning::ln::msgs::{ChannelMessageHandler, ErrorAction, ErrorMessage, MessageSendEvent};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{MessageGate, view::ChannelView};

/// BOLT 1 has no error codes, so only the text sets this error apart. An LND that has lost data sends another text, and
/// depends on our force-close.
const INTERNAL_ERROR: &str = "internal error";
/// An error counts as a repeat if it follows the last one within this time.
const REPEAT_WINDOW: Duration = Duration::from_secs(600);

impl<CM: Deref> MessageGate<CM>
where
    CM::Target: ChannelMessageHandler + ChannelView,
{
    /// Disconnects the peer if a new connection can fix its error. Returns whether it has done so.
    pub(super) fn disconnect_if_recoverable(&self, peer: PublicKey, error: &ErrorMessage) -> bool {
        let channel = error.channel_id;
        if error.data != INTERNAL_ERROR || !self.manager.is_funded(&peer, &channel) {
            return false;
        }
        if self.dismissed().insert(peer) {
            tracing::warn!(%peer, %channel, "the peer reports an internal error; reconnecting to keep the channel");
            self.peer_errors.note((peer, channel), Instant::now());
            let action = ErrorAction::DisconnectPeer { msg: None };
            self.fresh().push(MessageSendEvent::HandleError { node_id: peer, action });
        }
        true
    }
}

/// The channels whose peer has recently sent `internal error`.
#[derive(Default)]
pub struct PeerErrors(Mutex<BTreeMap<Address, LastError>>);

struct LastError {
    at: Instant,
    is_repeat: bool,
}

impl PeerErrors {
    /// Whether the channel's peer keeps sending the error. A single one is usual when LND restarts.
    pub(crate) fn is_repeating(&self, address: &Address, now: Instant) -> bool {
        self.errors().get(address).is_some_and(|last| last.is_repeat && now - last.at < REPEAT_WINDOW)
    }

    fn note(&self, address: Address, now: Instant) {
        let mut errors = self.errors();
        errors.retain(|_, last| now - last.at < REPEAT_WINDOW);
        let is_repeat = errors.contains_key(&address);
        errors.insert(address, LastError { at: now, is_repeat });
    }

    fn errors(&self) -> MutexGuard<'_, BTreeMap<Address, LastError>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::bolt8::Keypair;
    use lightning::ln::types::ChannelId;

    use super::*;

    #[test]
    fn only_recent_errors_count_as_repeats() {
        let errors = PeerErrors::default();
        let address = (Keypair::random().public, ChannelId([1; 32]));
        errors.note(address, Instant::now());
        let later = Instant::now() + REPEAT_WINDOW;
        errors.note(address, later);
        assert!(!errors.is_repeating(&address, later));
        errors.note(address, later);
        assert!(errors.is_repeating(&address, later));
        assert!(!errors.is_repeating(&address, later + REPEAT_WINDOW));
    }
}
