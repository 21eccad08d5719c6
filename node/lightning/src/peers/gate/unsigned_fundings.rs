//! Channels whose funder still waits for our `funding_signed`.
//!
//! While the signers are paused, LDK puts that signature off. A `channel_ready` in that time replaces the point for which
//! LDK later signs, but not the one that the monitor has. So the peer would get a commitment that we cannot punish. An
//! honest funder sends `channel_ready` only after our signature.

use std::collections::BTreeSet;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use lightning::ln::msgs::MessageSendEvent;
use parking_lot::{Mutex, MutexGuard};

use super::view::ChannelView;

/// It outlasts connections, as LDK's wish to sign does. After a takeover, LDK has forgotten that.
#[derive(Default)]
pub struct UnsignedFundings(Mutex<BTreeSet<Address>>);

impl UnsignedFundings {
    /// Call it before LDK sees the peer's `funding_created`, because another thread may fetch the answer at once.
    pub fn add(&self, address: Address) {
        self.channels().insert(address);
    }

    /// Notes a message that LDK has handed out.
    pub fn saw(&self, event: &MessageSendEvent) {
        if let MessageSendEvent::SendFundingSigned { node_id, msg } = event {
            self.channels().remove(&(*node_id, msg.channel_id));
        }
    }

    pub fn has(&self, address: &Address) -> bool {
        self.channels().contains(address)
    }

    /// Forgets the peer's channels that LDK has refused or closed. Call it between two of the peer's messages.
    pub fn forget_gone(&self, manager: &(impl ChannelView + ?Sized), peer: &PublicKey) {
        let open = manager.channels_with(peer);
        self.channels().retain(|(other, channel)| other != peer || open.contains(channel));
    }

    fn channels(&self) -> MutexGuard<'_, BTreeSet<Address>> {
        self.0.lock()
    }
}
