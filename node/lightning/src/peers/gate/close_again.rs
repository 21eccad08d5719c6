//! Closes channels again that were closing when the last leader stopped.

use std::collections::BTreeSet;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{close_records::CloseRecords, held_messages::Address};
use lightning::ln::types::ChannelId;
use parking_lot::{Mutex, MutexGuard};

use super::view::{ChannelView, ClosingState};

/// Channels that their peers have resumed, and that are about to be closed again.
#[derive(Default)]
pub struct CloseAgain(Mutex<BTreeSet<Address>>);

impl CloseAgain {
    pub fn is_empty(&self) -> bool {
        self.channels().is_empty()
    }

    pub fn add(&self, peer: PublicKey, channel: ChannelId) {
        self.channels().insert((peer, channel));
    }

    /// Closes them. A channel that cannot be closed yet, for example during a monitor update, stays for the next call.
    pub fn run(&self, manager: &(impl ChannelView + ?Sized), records: &CloseRecords) {
        self.channels().retain(|(peer, channel)| {
            if manager.closing_state(peer, channel) != ClosingState::Open {
                return false;
            }
            match manager.close(peer, channel, records.feerate(channel)) {
                Ok(()) => tracing::info!(%channel, "closing this channel again"),
                Err(error) => tracing::debug!(%channel, ?error, "cannot close this channel again yet"),
            }
            manager.closing_state(peer, channel) == ClosingState::Open
        });
    }

    pub fn disconnected(&self, peer: &PublicKey) {
        self.channels().retain(|(other, _)| other != peer);
    }

    fn channels(&self) -> MutexGuard<'_, BTreeSet<Address>> {
        self.0.lock()
    }
}
