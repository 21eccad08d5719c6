//! Restores LDK's objects from the store, in the only order that closes no channel:
//!
//! 1. [`WarmMonitors`](super::monitors::WarmMonitors) reads each monitor, and then its updates.
//! 2. [`read_manager`] reads the manager, with all monitors.
//! 3. [`sync`](super::sync::sync) brings monitors and manager to the chain's tip.
//! 4. [`start_watching`] gives the monitors to the chain monitor and acknowledges each, before anything touches the manager.
//!    LDK then replays the updates that the manager knows as in flight. They come through `Persist` again.
//!
//! Incoming payments need no further handling after a load: their events are handled under [`CommitQueue::with_state`],
//! so an event disappears from the manager only together with the decision, or with a record that it is still due.

use std::ops::Deref;

use bitcoin::BlockHash;
use holdfast_commit::{committer::MonitorAcks, persister::BufferedPersister, queue::CommitQueue};
use holdfast_encoding::EncodedManager;
use holdfast_gossip::logger::take_last_error;
use lightning::{
    chain::{
        self,
        chaininterface::{BroadcasterInterface, FeeEstimator},
        chainmonitor::{ChainMonitor, Persist},
    },
    ln::{
        channelmanager::{ChannelManager, ChannelManagerReadArgs},
        msgs::DecodeError,
    },
    onion_message::messenger::MessageRouter,
    routing::router::Router,
    sign::{EntropySource, NodeSigner, SignerProvider, ecdsa::EcdsaChannelSigner},
    util::{logger::Logger, ser::ReadableArgs},
};
use lightning_block_sync::BlockSource;
use tokio::task::block_in_place;

use super::{monitors::ReadMonitor, reconfirm::ConfirmedFundings, reopen::reopen_closing};

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("the monitor of channel {channel} does not parse: {error:?}")]
    Monitor { channel: String, error: DecodeError },
    #[error("the monitor of channel {channel} is stored under another channel's id")]
    Key { channel: String },
    #[error("an update before {update} is missing from the monitor of channel {channel}")]
    Update { channel: String, update: u64 },
    /// LDK logs a reason if the manager contradicts a monitor.
    #[error("the channel manager does not parse: {error:?}{}", .reason.as_ref().map(|why| format!(": {why}")).unwrap_or_default())]
    Manager { error: DecodeError, reason: Option<String> },
    #[error("the store has two monitors of channel {channel}")]
    Twice { channel: String },
}

/// Reads the manager. `args` must contain all monitors. `blocks` must have those that are less than six deep.
pub async fn read_manager<M, T, ES, NS, SP, F, R, MR, L>(
    mut bytes: Vec<u8>,
    queue: &CommitQueue,
    blocks: &impl BlockSource,
    args: ChannelManagerReadArgs<'_, M, T, ES, NS, SP, F, R, MR, L>,
) -> Result<ChannelManager<M, T, ES, NS, SP, F, R, MR, L>, LoadError>
where
    M: Deref,
    M::Target: chain::Watch<<SP::Target as SignerProvider>::EcdsaSigner>,
    T: Deref,
    T::Target: BroadcasterInterface,
    ES: Deref,
    ES::Target: EntropySource + Sized,
    NS: Deref,
    NS::Target: NodeSigner,
    SP: Deref,
    SP::Target: SignerProvider + Sized,
    F: Deref,
    F::Target: FeeEstimator,
    R: Deref,
    R::Target: Router,
    MR: Deref,
    MR::Target: MessageRouter,
    L: Deref + Clone,
    L::Target: Logger,
{
    let mut channels = EncodedManager::parse(&bytes).map(|manager| manager.channels).unwrap_or_else(|| {
        tracing::error!("cannot find the channels in the stored manager; closes under way may end by force");
        vec![]
    });
    // LDK drops a new channel whose monitor was not stored yet.
    channels.retain(|channel| args.channel_monitors.contains_key(&channel.id));
    reopen_closing(queue, &mut bytes, &channels);
    let confirmations = ConfirmedFundings::take(&mut bytes, channels, blocks).await;
    block_in_place(|| {
        take_last_error();
        let (_, manager) = <(BlockHash, ChannelManager<_, _, _, _, _, _, _, _, _>)>::read(&mut &*bytes, args)
            .map_err(|error| LoadError::Manager { error, reason: take_last_error() })?;
        confirmations.restore(&manager);
        Ok(manager)
    })
}

/// Gives the monitors to the chain monitor and acknowledges each. They must be at the chain's tip.
///
/// Without the acknowledgement, a channel that we fund is stuck forever if a crash came before its first commit was
/// acknowledged.
pub fn start_watching<S, C, T, F, L, P, ES>(
    chain_monitor: &ChainMonitor<S, C, T, F, L, P, ES>,
    persister: &BufferedPersister,
    monitors: Vec<ReadMonitor<S>>,
) -> Result<(), LoadError>
where
    S: EcdsaChannelSigner,
    C: Deref,
    C::Target: chain::Filter,
    T: Deref,
    T::Target: BroadcasterInterface,
    F: Deref,
    F::Target: FeeEstimator,
    L: Deref,
    L::Target: Logger,
    P: Deref,
    P::Target: Persist<S>,
    ES: Deref,
    ES::Target: EntropySource,
{
    for ReadMonitor { monitor, stored, height, .. } in monitors {
        let (channel_id, update_id) = (monitor.channel_id(), monitor.get_latest_update_id());
        persister.loaded(&monitor, stored, height);
        chain_monitor
            .load_existing_monitor(channel_id, monitor)
            .map_err(|()| LoadError::Twice { channel: channel_id.to_string() })?;
        chain_monitor.monitor_updated(channel_id, update_id);
    }
    Ok(())
}
