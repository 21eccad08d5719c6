//! The incoming HTLCs in our newest commitment of each channel.
//!
//! After we claim an HTLC, the peer first revokes its commitment with that HTLC, and then signs one for us without it. LDK
//! stops listing the HTLC at the first step. But until the second, our own force-close would still let the payer time it out.

use std::collections::HashMap;

use holdfast_encoding::Commitments;
use holdfast_signer_client::{Ask, NewCommitment};
use lightning::{chain::channelmonitor::ChannelMonitor, ln::types::ChannelId, sign::ecdsa::EcdsaChannelSigner};
use parking_lot::{Mutex, MutexGuard};

use super::{checkpoints::is_open, encode::encode_monitor};

#[derive(Default)]
pub struct IncomingHtlcs(Mutex<HashMap<ChannelId, Newest>>);

struct Newest {
    /// `None` if the channel has closed before this leader saw a commitment. Only the chain can tell then.
    hashes: Option<Vec<[u8; 32]>>,
    /// Whether a payment waits for one of these HTLCs to leave.
    is_watched: bool,
}

impl IncomingHtlcs {
    /// Whether no commitment that either side may publish has an incoming HTLC with this hash any more. Call it only for
    /// an HTLC that we have claimed. If it says no, the channel's next commit waits for LDK's events, so that it can
    /// carry the payment's row too.
    pub fn has_removed<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>, hash: &[u8; 32]) -> bool {
        let channel = monitor.channel_id();
        let is_known = self.channels().contains_key(&channel);
        let stored = if is_known { None } else { read(monitor) };
        let mut channels = self.channels();
        let newest = channels.entry(channel).or_insert(Newest { hashes: stored, is_watched: false });
        let is_removed = newest.hashes.as_ref().is_some_and(|hashes| !hashes.contains(hash));
        newest.is_watched |= !is_removed;
        is_removed
    }

    /// Notes our new commitment in an update that the monitor has accepted. Returns whether a payment waits for it.
    pub(super) fn updated(&self, channel: ChannelId, asks: &[Ask]) -> bool {
        let mut is_awaited = false;
        for ask in asks {
            let Ask::Revocation(ours) = ask else { continue };
            let newest = Newest { hashes: Some(incoming_hashes(ours)), is_watched: false };
            is_awaited |= self.channels().insert(channel, newest).is_some_and(|before| before.is_watched);
        }
        is_awaited
    }

    pub(super) fn forget(&self, channel: ChannelId) {
        self.channels().remove(&channel);
    }

    fn channels(&self) -> MutexGuard<'_, HashMap<ChannelId, Newest>> {
        self.0.lock()
    }
}

/// Returns the hashes of the incoming HTLCs in a commitment of ours, dust included.
pub(super) fn incoming_hashes(ours: &NewCommitment) -> Vec<[u8; 32]> {
    let htlcs = ours.transaction.nondust_htlcs().iter().chain(&ours.trimmed);
    htlcs.filter(|htlc| !htlc.offered).map(|htlc| htlc.payment_hash.0).collect()
}

fn read<S: EcdsaChannelSigner>(monitor: &ChannelMonitor<S>) -> Option<Vec<[u8; 32]>> {
    let bytes = encode_monitor(monitor, 0);
    // A monitor that is closing may have applied a newer commitment than the one that it has broadcast.
    if !is_open(monitor) {
        return None;
    }
    Commitments::parse(&bytes)?.incoming_hashes()
}
