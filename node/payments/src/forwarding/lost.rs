//! Settles forwards whose outgoing channel has moved on in [lost commits](holdfast_requests::restore).
//!
//! The restored monitor does not know the commitment that closes such a channel, so it overlooks the preimage with which
//! the next peer claims its HTLC. The watchtower would then have to close the healthy incoming channel. So the leader
//! searches the blocks for that preimage, and reports it to LDK as the monitor would have.
//!
//! A preimage is valid even if its block is undone, so this waits for no confirmation. It never reports a failure. Only an
//! unsettled incoming HTLC is reported: a later leader repeats a report that was not committed, and no other one.
//!
//! A forward that is newer than the backup has no HTLC in the monitor, and still needs the watchtower.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use holdfast_commit::{encode::encode_monitor, queue::CommitQueue};
use holdfast_encoding::{Commitments, ForwardedHtlc};
use holdfast_lightning::ldk::{ChainMonitor, ChannelManager};
use holdfast_requests::restore::Restore;
use lightning::{
    ln::{channel_state::InboundHTLCStateDetails, types::ChannelId},
    types::payment::{PaymentHash, PaymentPreimage},
};
use parking_lot::{Mutex, MutexGuard};

pub struct LostForwards {
    pub(crate) manager: Arc<ChannelManager>,
    pub(crate) monitors: Arc<ChainMonitor>,
    pub(crate) restore: Arc<Restore>,
    pub(crate) queue: Arc<CommitQueue>,
    /// The forwards that this leader has not reported, by outgoing channel. Such a channel gets no new commitment, so its
    /// monitor is read once.
    pub(crate) unreported: Mutex<HashMap<ChannelId, Vec<ForwardedHtlc>>>,
}

impl LostForwards {
    /// Returns the hashes of the forwards that a preimage on chain would settle. Blocks.
    pub(crate) fn open(&self) -> HashSet<PaymentHash> {
        let mut unreported = self.unreported();
        for channel in self.monitors.list_monitors().into_iter().filter(|id| self.restore.has_moved_on(id)) {
            unreported.entry(channel).or_insert_with(|| self.read(channel));
        }
        let outgoing: HashSet<_> = unreported.values().flatten().map(|htlc| htlc.hash).collect();
        if outgoing.is_empty() {
            return outgoing;
        }
        let healthy = self.manager.list_channels().into_iter().filter(|it| !self.restore.has_moved_on(&it.channel_id));
        let incoming = healthy.flat_map(|channel| channel.pending_inbound_htlcs);
        let unsettled = incoming.filter(|htlc| htlc.state == Some(InboundHTLCStateDetails::Committed));
        unsettled.map(|htlc| htlc.payment_hash).filter(|hash| outgoing.contains(hash)).collect()
    }

    /// Has LDK settle the incoming HTLCs of the forwards with this preimage.
    pub(crate) fn settle(&self, preimage: PaymentPreimage) {
        let payment_hash = PaymentHash::from(preimage);
        for (channel, htlcs) in self.unreported().iter_mut() {
            let Ok(monitor) = self.monitors.get_monitor(*channel) else { continue };
            for htlc in htlcs.extract_if(.., |htlc| htlc.hash == payment_hash) {
                let Some(event) = htlc.claim_event(preimage) else {
                    tracing::error!(%payment_hash, %channel, "cannot settle a lost forward: the watchtower must claim it");
                    continue;
                };
                tracing::info!(%payment_hash, %channel, "a peer has claimed a lost forward on chain");
                self.queue.missed_events.add(&monitor, event);
            }
        }
    }

    fn read(&self, channel: ChannelId) -> Vec<ForwardedHtlc> {
        let bytes = self.monitors.get_monitor(channel).map(|monitor| encode_monitor(&*monitor, 0)).unwrap_or_default();
        Commitments::parse(&bytes).map(|commitments| commitments.forwarded_htlcs()).unwrap_or_default()
    }

    fn unreported(&self) -> MutexGuard<'_, HashMap<ChannelId, Vec<ForwardedHtlc>>> {
        self.unreported.lock()
    }
}
