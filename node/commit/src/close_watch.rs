//! Keeps LDK from broadcasting the latest commitment of a channel that is closing cooperatively, or whose state is stale.
//! Also passes on the events that a stale monitor has missed.

use std::{ops::Deref, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_encoding::update::without_broadcast;
use lightning::{
    chain::{
        ChannelMonitorUpdateStatus, Watch,
        channelmonitor::{ChannelMonitor, ChannelMonitorUpdate, MonitorEvent},
        transaction::OutPoint,
    },
    ln::types::ChannelId,
    sign::ecdsa::EcdsaChannelSigner,
};
use parking_lot::{Mutex, MutexGuard};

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

    // Most methods of the manager reach this. The attribute lets their callers' crates share one copy of the monitors' code.
    #[inline(never)]
    fn update_channel(&self, id: ChannelId, update: &ChannelMonitorUpdate) -> ChannelMonitorUpdateStatus {
        if (self.queue.close_records().is_signed(&id) || (self.is_stale)(&id))
            && let Some(quiet) = without_broadcast(update)
        {
            tracing::info!(channel = %id, "not broadcasting the latest commitment: a newer transaction closes the channel");
            return self.monitors.update_channel(id, &quiet);
        }
        self.monitors.update_channel(id, update)
    }

    fn release_pending_monitor_events(&self) -> Vec<ChannelEvents> {
        let mut events = self.monitors.release_pending_monitor_events();
        events.append(&mut self.queue.missed_events.lock());
        events
    }
}

/// Events that the manager gets as if they came from a monitor. They are not stored.
#[derive(Default)]
pub struct MissedEvents(Mutex<Vec<ChannelEvents>>);

impl MissedEvents {
    /// The manager takes the event when it next handles events.
    pub fn add<S: EcdsaChannelSigner>(&self, monitor: &ChannelMonitor<S>, event: MonitorEvent) {
        let events = (monitor.get_funding_txo(), monitor.channel_id(), vec![event], monitor.get_counterparty_node_id());
        self.lock().push(events);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<ChannelEvents>> {
        self.0.lock()
    }
}

/// A channel's funding output, its id, its events and its peer.
type ChannelEvents = (OutPoint, ChannelId, Vec<MonitorEvent>, PublicKey);
