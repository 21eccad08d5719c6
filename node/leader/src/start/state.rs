//! Loads the state of the node: the wallet, the channel manager and its monitors, all at the chain's tip.

use std::{panic::resume_unwind, sync::Arc, time::Duration};

use bitcoin::Network;
use holdfast_chain::{Bitcoind, BlockCache, CachedBlocks, FeeEstimates, HeaderCache};
use holdfast_commit::{
    broadcaster::BufferedBroadcaster,
    checkpoints,
    close_watch::CloseWatch,
    committer::stored_facts,
    kv::BufferedKv,
    persister::{BufferedPersister, Schedule},
    policy_signatures::PolicySigner,
    queue::CommitQueue,
};
use holdfast_encoding::EncodedManager;
use holdfast_gossip::logger::TracingLogger;
use holdfast_lightning::{
    channels::{
        backup::ChannelKeys,
        spends::{SpendsListener, outpoints},
    },
    ldk::{ChainMonitor, ChannelManager, Sweeper},
    ledger::{self, WarmJournal},
};
use holdfast_model::{Caches, Loaded, Reader};
use holdfast_onchain::labels::skip_lost_addresses;
use holdfast_payments::forwarding::forwards::Forwards;
use holdfast_proto::absence;
use holdfast_requests::{
    clock::{since_epoch, unix_now},
    restore::Restore,
};
use holdfast_signer_client::{RemoteChannelSigner, RemoteKeys, v1::Progress};
use holdfast_wallet::{Destinations, Wallet};
use lightning::{
    chain::{BestBlock, Listen},
    ln::{
        channelmanager::{ChainParameters, ChannelManagerReadArgs},
        types::ChannelId,
    },
    sign::NodeSigner,
    util::config::UserConfig,
};
use lightning_block_sync::poll::ValidatedBlockHeader;
use tokio::task::{block_in_place, spawn_blocking};

use super::{
    error::StartError,
    load,
    monitors::ReadMonitor,
    phases::Phases,
    recall::recall,
    resume::Resume,
    shared::Shared,
    stored::{Memory, Records, Routing, WalletOptions, load_sweeper, open_wallet},
    sync::{MonitorParts, skip_to_checkpoints, sync, until_caught_up, until_reached},
    unreadable::Unreadable,
    warm::Warm,
};
use crate::run::{listen::peer_of_unspent, signer_first::SignerFirst};

/// Where the state of the node comes from.
pub struct Sources {
    pub network: Network,
    pub keys: Arc<RemoteKeys>,
    /// Where `keys` sends money. Set as soon as the wallet is open.
    pub destinations: Arc<Destinations>,
    pub bitcoind: Arc<Bitcoind>,
    pub fees: Arc<FeeEstimates>,
    pub headers: HeaderCache,
    pub blocks: BlockCache,
    /// Has followed `loaded`, the last commit.
    pub warm: Warm,
    pub loaded: Loaded,
    /// Those of our term.
    pub caches: Box<dyn Caches>,
    /// How far the database had come, according to the signers.
    pub progress: Progress,
    pub routing: holdfast_model::RoutingPolicy,
    pub deposit_confirmations: u32,
    pub monitor_writes: Schedule,
}

pub struct NodeState {
    pub core: Core,
    pub journal: WarmJournal,
    pub resume: Resume,
    pub channel_keys: ChannelKeys,
    pub source: Arc<SignerFirst>,
    pub headers: HeaderCache,
    pub tip: ValidatedBlockHeader,
}

/// The loaded state that several groups of the node share.
pub struct Core {
    pub shared: Shared,
    pub records: Records,
    pub wallet: Arc<Wallet>,
    pub memory: Memory,
    pub routing: Routing,
    pub chain_monitor: Arc<ChainMonitor>,
    pub manager: Arc<ChannelManager>,
    pub sweeper: Arc<Sweeper>,
    pub restore: Arc<Restore>,
    /// The channels whose unreadable monitors this start has archived.
    pub unreadable: Vec<ChannelId>,
}

impl NodeState {
    pub async fn load(
        sources: Sources,
        config: UserConfig,
        forwards: Arc<Forwards>,
        reader: &dyn Reader,
        phases: &mut Phases,
    ) -> Result<Self, StartError> {
        let Sources { network, keys, destinations, bitcoind, fees, mut headers, blocks, warm, loaded, .. } = sources;
        let Sources { caches, deposit_confirmations, progress, .. } = sources;
        let records = warm.few_records();
        let queue = Arc::new(CommitQueue::load(&records)?);
        queue.used_ids.add(loaded.archived.iter().chain(warm.monitors.keys()).map(|key| ChannelId(key.0)));
        let kv = Arc::new(BufferedKv::with_sorted(queue.clone(), warm.kv));
        let restore = Arc::new(Restore::load(kv.clone(), progress));
        if let Some(why) = restore.behind() {
            tracing::error!(why, "database behind signer: the node moves no money until an operator decides");
        }
        // The blocks that the monitors are about to see may let an old HTLC expire.
        keys.set_awaits_peers(keys.info().start_height.is_some());
        restore.saw_old_copies(keys.info().old_copies.unwrap_or_default());
        let broadcaster = Arc::new(BufferedBroadcaster::new(queue.clone()));
        let persister = Arc::new(BufferedPersister::new(queue.clone(), sources.monitor_writes));
        let logger = Arc::new(TracingLogger);
        // The signer may need the newest blocks to accept what follows.
        let source = Arc::new(SignerFirst::new(bitcoind.clone(), keys.clone()));
        let tip = until_reached(&mut headers, &source, network).await;
        let tip = BestBlock { block_hash: tip.header.block_hash(), height: tip.height };
        // Before LDK reads anything: a monitor may have to broadcast its commitment at once, and the signer signs only a
        // commitment that it has seen.
        let steps = block_in_place(|| keys.share_trips(stored_facts(&records)))?;
        let shared = Shared { network, keys, steps, fees, bitcoind, queue, kv, broadcaster, logger };
        let Shared { keys, fees, queue, broadcaster, logger, .. } = &shared;
        phases.end("tip");

        warm.keys.bind(keys);
        let (mut monitors, unreadable) = block_in_place(|| warm.monitors.take_over(broadcaster, fees, logger));
        block_in_place(|| unreadable.iter().try_for_each(|monitor| monitor.must_be_empty(keys, &shared.kv)))?;
        let channel_keys: ChannelKeys = monitors.iter().map(|read| (read.monitor.channel_id(), read.keys_id)).collect();
        phases.end("read-monitors");

        let asking = {
            let (keys, forwards, channel_keys) = (keys.clone(), forwards.clone(), channel_keys.clone());
            spawn_blocking(move || Resume::ask(keys, forwards, &channel_keys))
        };

        warm.wallet_error.map_or(Ok(()), Err)?;
        let wallet_options = WalletOptions { warm: warm.wallet, deposit_confirmations, deposits: loaded.deposits };
        let wallet = open_wallet(&shared, &records, &restore, tip, wallet_options)?;
        if let Some(indexes) = restore.lost_indexes() {
            // Before the wallet catches up with the chain, or it would miss the deposits to these addresses.
            block_in_place(|| skip_lost_addresses(&wallet, &shared.kv, indexes));
        }
        destinations.set(wallet.clone());
        // A pruned bitcoind may lack the blocks before a checkpoint. The wallet is committed no later than one.
        let replayed =
            monitors.iter().filter(|read| checkpoints::read(&shared.kv, read.monitor.channel_id()).is_none());
        let newest = replayed.map(|read| read.monitor.current_best_block()).max_by_key(|block| block.height);
        until_caught_up(&shared.bitcoind, newest.into_iter().chain([wallet.best_block()])).await;
        let memory = Memory::load(&shared, &records, &wallet)?;
        let routing = Routing::new(warm.gossip, caches, sources.routing, &shared);
        phases.end("wallet-and-graph");

        let chain_monitor = Arc::new(ChainMonitor::new(
            None,
            broadcaster.clone(),
            logger.clone(),
            fees.clone(),
            persister.clone(),
            keys.clone(),
            keys.get_peer_storage_key(),
        ));
        let recent = CachedBlocks { source: &*shared.bitcoind, cache: &blocks };
        let encoded = loaded.manager.as_deref().and_then(EncodedManager::parse);
        let stored = loaded.manager.map(|bytes| (bytes, &monitors[..], &recent));
        let manager = channel_manager(&shared, &routing, &chain_monitor, restore.clone(), config, stored, tip).await;
        let manager = Arc::new(manager.map_err(|error| match unreadable.first() {
            Some(monitor) => monitor.is_needed(format!("LDK does not load without it ({error})")),
            None => error,
        })?);
        for Unreadable { channel, cause } in &unreadable {
            tracing::error!(%channel, %cause, "archiving an unreadable monitor whose channel never held our money");
            persister.archive(*channel);
        }
        phases.end("read-manager");
        // Before a block can make a monitor sign its commitment.
        let resume = asking.await.unwrap_or_else(|error| resume_unwind(error.into_panic()))?;
        if let Some(encoded) = encoded {
            resume.find_stale(&encoded.channels, &restore);
            queue.update_counts.load(&encoded.channels);
        }
        resume.find_forgotten(&manager, &restore);
        phases.end("ask-signer");
        until_caught_up(&shared.bitcoind, [manager.current_best_block()]).await;

        let sweeper = Arc::new(load_sweeper(&shared, &records, &wallet, manager.current_best_block())?);
        monitors.iter().for_each(|read| ledger::before_catching_up(&shared.kv, &read.monitor));
        let tip = {
            let (broadcaster, fees, logger) = (broadcaster.clone(), fees.clone(), logger.clone());
            let parts = MonitorParts { broadcaster, fees, logger, known_height: shared.known_height() };
            skip_to_checkpoints(&*shared.bitcoind, &headers, (&monitors, &parts), &shared.kv).await;
            // The records of spends are committed together with the wallet, so they are at the same block.
            let watched = monitors.iter().flat_map(|read| outpoints(read.monitor.get_outputs_to_watch()));
            let spends = SpendsListener::new(memory.spends.clone(), watched);
            let blocks = CachedBlocks { source: &*source, cache: &blocks };
            let mut recalled = Vec::new();
            loop {
                let behind: Vec<(_, &(dyn Listen + Send + Sync))> = vec![
                    (manager.current_best_block().block_hash, &*manager),
                    (sweeper.current_best_block().block_hash, &*sweeper),
                    (wallet.best_block().block_hash, &*wallet),
                    (wallet.best_block().block_hash, &spends),
                ];
                let (tip, stopped) = sync(&blocks, network, &mut headers, (&monitors, &parts), &recalled, behind).await;
                if stopped.is_empty() {
                    break tip;
                }
                for (index, lack) in stopped {
                    recall(&mut monitors[index].monitor, lack, reader, keys).await?;
                    recalled.push(lack.txid);
                }
            }
        };
        phases.end("sync");
        // Erasing full blocks takes as long as a payment.
        drop(spawn_blocking(move || drop(blocks)));

        let channels = manager.list_channels();
        forwards.inherit(&channels);
        forwards.screening.onward.inherit(&*manager, &channels, keys);
        load::start_watching(&chain_monitor, &persister, monitors)?;
        let tip_age = since_epoch().saturating_sub(Duration::from_secs(tip.header.time.into()));
        if keys.info().start_height.is_some_and(|start| absence::is_long(network, start, tip.height, tip_age)) {
            tracing::info!("the signers were away for long: listening to the peers before acting");
            // LND resumes no channel whose funding lacks confirmations, and no newer image can have used one.
            let pending =
                channels.iter().filter(|it| !it.is_channel_ready && it.confirmations < it.confirmations_required);
            let pending: Vec<_> = pending.map(|channel| channel.channel_id).collect();
            let awaited =
                resume.active().filter(|id| !pending.contains(id) && peer_of_unspent(&chain_monitor, *id).is_some());
            restore.listen_for(awaited.collect());
        }
        keys.set_awaits_peers(restore.is_listening());
        queue.rebroadcast_closes();
        let unreadable = unreadable.iter().map(|monitor| monitor.channel).collect();
        let core =
            Core { shared, records, wallet, memory, routing, chain_monitor, manager, sweeper, restore, unreadable };
        Ok(Self { core, journal: warm.journal, resume, channel_keys, source, headers, tip })
    }
}

/// The encoded manager, its monitors, and the recent blocks.
type StoredChannels<'a> = (Vec<u8>, &'a [ReadMonitor<RemoteChannelSigner>], &'a CachedBlocks<'a, Bitcoind>);

/// Reads the channel manager, or creates the first one of a new node.
async fn channel_manager(
    shared: &Shared,
    routing: &Routing,
    chain_monitor: &Arc<ChainMonitor>,
    restore: Arc<Restore>,
    config: UserConfig,
    stored: Option<StoredChannels<'_>>,
    tip: BestBlock,
) -> Result<ChannelManager, StartError> {
    let Shared { network, keys, fees, queue, broadcaster, logger, .. } = shared;
    let watch = CloseWatch::new(chain_monitor.clone(), queue.clone());
    let watch = Arc::new(watch.with_stale(move |channel| restore.only_peer_can_close(channel)));
    let policy_signer = Arc::new(PolicySigner::new(keys.clone()));
    let Some((bytes, monitors, blocks)) = stored else {
        return Ok(ChannelManager::new(
            fees.clone(),
            watch,
            broadcaster.clone(),
            routing.router.clone(),
            routing.message_router.clone(),
            logger.clone(),
            routing.router.clone(),
            policy_signer,
            keys.clone(),
            config,
            ChainParameters { network: *network, best_block: tip },
            start_time()?,
        ));
    };
    let args = ChannelManagerReadArgs::new(
        routing.router.clone(),
        policy_signer,
        keys.clone(),
        fees.clone(),
        watch,
        broadcaster.clone(),
        routing.router.clone(),
        routing.message_router.clone(),
        logger.clone(),
        config,
        monitors.iter().map(|read| &read.monitor).collect(),
    );
    Ok(load::read_manager(bytes, queue, blocks, args).await?)
}

/// LDK takes the time in 32 bits.
fn start_time() -> Result<u32, StartError> {
    u32::try_from(unix_now()).map_err(|error| StartError::New(error.to_string()))
}
