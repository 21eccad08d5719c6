//! Rehearses the part of a takeover that a [standby's copy](super::warm) leaves out: LDK's reading of the channel manager.
//!
//! LDK acts while it reads. For example, it repeats claims, and replays the updates that were in flight. Here, all that it
//! writes or broadcasts goes into a queue that nobody commits, and [no signer](no_signer) signs.
//!
//! The channels see no block and no peer, and their events are dropped. So a fault that needs one of those stays unnoticed.

mod no_signer;

use std::sync::Arc;

use bitcoin::{BlockHash, Network, secp256k1::PublicKey};
use futures::executor::block_on;
use holdfast_chain::FeeEstimates;
use holdfast_commit::{
    broadcaster::BufferedBroadcaster,
    close_watch::CloseWatch,
    committer::MonitorAcks,
    encode::{encode, encode_monitor},
    persister::{BufferedPersister, Schedule},
    policy_signatures::PolicySigner,
    queue::CommitQueue,
};
use holdfast_gossip::{Graph, MessageRouter, Router, logger::TracingLogger};
use holdfast_lightning::ldk::{ChainMonitor, ChannelManager};
use holdfast_model::{Acceptance, Loaded, LoadedMonitor, MonitorKey, RoutingPolicy};
use holdfast_signer_client::{PendingKeys, RemoteChannelSigner, RemoteKeys};
use lightning::{
    events::{Event, EventsProvider, ReplayEvent},
    ln::{channelmanager::ChannelManagerReadArgs, types::ChannelId},
    sign::NodeSigner,
    util::config::UserConfig,
};
use lightning_block_sync::{AsyncBlockSourceResult, BlockData, BlockHeaderData, BlockSource, BlockSourceError};

use super::{error::StartError, load, monitors::WarmMonitors, user_config::user_config};

/// Loads the channels of a whole stored node, and then loads what that start would have stored. Blocks.
///
/// It panics where a takeover would. Any unreadable monitor is an error, because only a signer could prove that the node
/// can do without it.
pub fn rehearse(
    stored: Loaded,
    node_id: PublicKey,
    network: Network,
    acceptance: &Acceptance,
) -> Result<(), StartError> {
    let start = |loaded| start(loaded, Arc::new(no_signer::keys(node_id)?), network, user_config(acceptance));
    start(start(stored)?).map(drop)
}

/// Returns the manager and the monitors as the next leader would find them.
fn start(
    mut loaded: Loaded,
    keys: Arc<RemoteKeys>,
    network: Network,
    config: UserConfig,
) -> Result<Loaded, StartError> {
    let Some(bytes) = loaded.manager.take() else { return Ok(loaded) };
    let queue = Arc::new(CommitQueue::load(&loaded.kv)?);
    let broadcaster = Arc::new(BufferedBroadcaster::new(queue.clone()));
    let persister = Arc::new(BufferedPersister::new(queue.clone(), Schedule::default()));
    let fees = Arc::new(FeeEstimates::new(network));
    let logger = Arc::new(TracingLogger);

    let pending_keys = PendingKeys::default();
    let mut monitors = WarmMonitors::<RemoteChannelSigner>::default();
    monitors.follow(&mut loaded, &pending_keys);
    pending_keys.bind(&keys);
    let (monitors, unreadable) = monitors.take_over(&broadcaster, &fees, &logger);
    if let Some(monitor) = unreadable.into_iter().next() {
        return Err(monitor.cause.into());
    }

    let chain_monitor = Arc::new(ChainMonitor::new(
        None,
        broadcaster.clone(),
        logger.clone(),
        fees.clone(),
        persister.clone(),
        keys.clone(),
        keys.get_peer_storage_key(),
    ));
    let graph = Arc::new(Graph::new(network, logger.clone()));
    let router = Arc::new(Router::new(graph.clone(), Default::default(), RoutingPolicy::default(), keys.clone()));
    let args = ChannelManagerReadArgs::new(
        router.clone(),
        Arc::new(PolicySigner::new(keys.clone())),
        keys.clone(),
        fees,
        Arc::new(CloseWatch::new(chain_monitor.clone(), queue.clone())),
        broadcaster,
        router.clone(),
        Arc::new(MessageRouter::new(graph, keys, router)),
        logger,
        config,
        monitors.iter().map(|read| &read.monitor).collect(),
    );
    let manager: ChannelManager = block_on(load::read_manager(bytes, &queue, &NoBlocks, args))?;
    load::start_watching(&chain_monitor, &persister, monitors)?;
    complete_updates(&manager, &chain_monitor);

    let stored = |id: ChannelId| {
        let monitor = chain_monitor.get_monitor(id).ok()?;
        Some(LoadedMonitor { key: MonitorKey(id.0), full: encode_monitor(&monitor, 0), updates: vec![] })
    };
    let monitors = chain_monitor.list_monitors().into_iter().filter_map(stored).collect();
    Ok(Loaded { manager: Some(encode(&manager, 0)), monitors, ..loaded })
}

/// Acknowledges each update of a monitor as if it were durable, until LDK makes no more.
fn complete_updates(manager: &ChannelManager, monitors: &ChainMonitor) {
    let discard = |_: Event| Ok::<(), ReplayEvent>(());
    loop {
        manager.process_pending_events(&discard);
        monitors.process_pending_events(&discard);
        let pending = monitors.list_pending_monitor_updates();
        if pending.values().all(Vec::is_empty) {
            return;
        }
        for (channel, updates) in pending {
            updates.into_iter().for_each(|update| monitors.monitor_updated(channel, update));
        }
    }
}

/// Without its block, a channel that waits for confirmations is loaded as it was stored.
struct NoBlocks;

impl NoBlocks {
    fn refuse<'a, T: 'a>() -> AsyncBlockSourceResult<'a, T> {
        Box::pin(async { Err(BlockSourceError::persistent("a rehearsal has no bitcoind")) })
    }
}

impl BlockSource for NoBlocks {
    fn get_header<'a>(&'a self, _: &'a BlockHash, _: Option<u32>) -> AsyncBlockSourceResult<'a, BlockHeaderData> {
        Self::refuse()
    }

    fn get_block<'a>(&'a self, _: &'a BlockHash) -> AsyncBlockSourceResult<'a, BlockData> {
        Self::refuse()
    }

    fn get_best_block(&self) -> AsyncBlockSourceResult<'_, (BlockHash, Option<u32>)> {
        Self::refuse()
    }
}
