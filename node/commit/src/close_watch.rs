//! Keeps LDK from broadcasting the latest commitment of a channel that is closing cooperatively, or whose state is stale.

use std::{ops::Deref, sync::Arc};

use holdfast_encoding::update::without_broadcast;
use lightning::{
    chain::{
        self, ChannelMonitorUpdateStatus, Watch,
        channelmonitor::{ChannelMonitor, ChannelMonitorUpdate, MonitorEvent},
    },
    ln::types::ChannelId,
    sign::ecdsa::EcdsaChannelSigner,
};

use super::queue::CommitQueue;

/// The chain monitor, for the channel manager. For a channel whose closing transaction is signed, or whose state is
/// stale, it turns "force-close and broadcast" into "force-close".
pub struct CloseWatch<W> {
    monitors: W,
    queue: Arc<CommitQueue>,
    is_stale: Box<dyn Fn(&ChannelId) -> bool + Send + Sync>,
}

impl<W> CloseWatch<W> {
    pub fn new(monitors: W, queue: Arc<CommitQueue>) -> Self {
        Self { monitors, queue, is_stale: Box::new(|_| false) }
    }

    /// The signer would refuse the commitment of such a channel, and raise the alarm.
    pub fn with_stale(self, is_stale: impl Fn(&ChannelId) -> bool + Send + Sync + 'static) -> Self {
        Self { is_stale: Box::new(is_stale), ..self }
    }
}

impl<S: EcdsaChannelSigner, W: Deref> Watch<S> for CloseWatch<W>
where
    W::Target: Watch<S>,
{
    fn watch_channel(&self, id: ChannelId, monitor: ChannelMonitor<S>) -> Result<ChannelMonitorUpdateStatus, ()> {
        self.monitors.watch_channel(id, monitor)
    }

    fn update_channel(&self, id: ChannelId, update: &ChannelMonitorUpdate) -> ChannelMonitorUpdateStatus {
        if (self.queue.close_records().is_signed(&id) || (self.is_stale)(&id))
            && let Some(quiet) = without_broadcast(update)
        {
            tracing::info!(channel = %id, "not broadcasting the latest commitment: a newer transaction closes the channel");
            return self.monitors.update_channel(id, &quiet);
        }
        self.monitors.update_channel(id, update)
    }

    fn release_pending_monitor_events(
        &self,
    ) -> Vec<(chain::transaction::OutPoint, ChannelId, Vec<MonitorEvent>, bitcoin::secp256k1::PublicKey)> {
        self.monitors.release_pending_monitor_events()
    }
}
