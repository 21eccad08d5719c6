//! Brings everything that follows the chain to its tip.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bitcoin::{Block, BlockHash, Network, OutPoint, Txid, block::Header};
use holdfast_chain::{Bitcoind, BlockSummary, CachedBlocks, HeaderCache, explain};
use holdfast_commit::{
    checkpoints,
    kv::BufferedKv,
    trim::{Lack, lacks},
};
use holdfast_lightning::channels::{fee_bumper::reorganised, spends::outpoints};
use holdfast_ops::outage::Outage;
use lightning::{
    chain::{
        BestBlock, Listen,
        chaininterface::{BroadcasterInterface, FeeEstimator},
        channelmonitor::ChannelMonitor,
        transaction::TransactionData,
    },
    sign::ecdsa::EcdsaChannelSigner,
    util::logger::Logger,
};
use lightning_block_sync::{BlockData, BlockSource, Cache, init::synchronize_listeners, poll::ValidatedBlockHeader};
use parking_lot::{Mutex, MutexGuard};

use super::monitors::ReadMonitor;
use crate::run::{
    catch_up::{CatchUp, KnownHeight},
    signer_first::SignerFirst,
};

/// What monitors need to catch up with the chain before LDK's chain monitor has them.
pub struct MonitorParts<B, F, L> {
    pub broadcaster: B,
    pub fees: F,
    pub logger: L,
    pub known_height: KnownHeight,
}

struct MonitorListener<'a, S: EcdsaChannelSigner, B, F, L> {
    monitor: &'a ChannelMonitor<S>,
    parts: &'a MonitorParts<B, F, L>,
    catch_up: CatchUp,
    watched: Mutex<Vec<OutPoint>>,
    /// Of the block that all monitors get at the moment.
    summary: &'a Mutex<Option<(Header, BlockSummary)>>,
    recalled: &'a [Txid],
    /// Once this is set, the monitor stays where it is.
    lack: OnceLock<Lack>,
}

impl<S: EcdsaChannelSigner, B, F, L> MonitorListener<'_, S, B, F, L> {
    fn is_concerned(&self, block: &BlockSummary) -> bool {
        lock(&self.watched).iter().any(|output| block.touches(output))
    }
}

impl<S: EcdsaChannelSigner, B, F, L> Listen for MonitorListener<'_, S, B, F, L>
where
    B: Deref<Target: BroadcasterInterface> + Clone,
    F: Deref<Target: FeeEstimator> + Clone,
    L: Deref<Target: Logger>,
{
    fn block_connected(&self, block: &Block, height: u32) {
        let mut last = lock(self.summary);
        last.take_if(|(header, _)| *header != block.header);
        let (_, summary) = last.get_or_insert_with(|| (block.header, BlockSummary::of(block)));
        let wanted = if self.is_concerned(summary) { &block.txdata[..] } else { &[] };
        self.filtered_block_connected(&block.header, &wanted.iter().enumerate().collect::<Vec<_>>(), height);
    }

    fn filtered_block_connected(&self, header: &Header, txdata: &TransactionData, height: u32) {
        let MonitorParts { broadcaster, fees, logger, .. } = self.parts;
        let new_lack = lacks(self.monitor, txdata.iter().map(|(_, tx)| *tx));
        if let Some(lack) = new_lack.filter(|lack| !self.recalled.contains(&lack.txid)) {
            self.lack.get_or_init(|| lack);
        }
        if self.lack.get().is_none() && !self.catch_up.skips((header, height), !txdata.is_empty()) {
            let more = self.monitor.block_connected(header, txdata, height, broadcaster.clone(), fees.clone(), logger);
            if !more.is_empty() || !txdata.is_empty() {
                *lock(&self.watched) = outpoints(self.monitor.get_outputs_to_watch());
            }
        }
    }

    fn blocks_disconnected(&self, fork: BestBlock) {
        if self.lack.get().is_some() {
            return;
        }
        let MonitorParts { broadcaster, fees, logger, .. } = self.parts;
        if let Some((header, height)) = self.catch_up.take_skipped() {
            self.monitor.block_connected(&header, &[], height, broadcaster.clone(), fees.clone(), logger);
        }
        reorganised::disconnect(self.monitor, fork, broadcaster, fees, logger);
    }
}

/// How long to wait before asking an unavailable bitcoind again.
const RETRY: Duration = Duration::from_millis(500);

/// Asks bitcoind for the tip until it answers. An outage of bitcoind is a pause (P7).
pub async fn until_reached(headers: &mut HeaderCache, source: &SignerFirst, network: Network) -> ValidatedBlockHeader {
    let mut logged = false;
    loop {
        match headers.follow(source, network).await {
            Ok(tip) => return tip,
            Err(error) => {
                if !logged {
                    tracing::warn!(error = explain(error), "bitcoind is unavailable; the takeover waits for it");
                    logged = true;
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

/// Waits until a bitcoind has as much work as each of these blocks. LDK would follow a shorter chain backwards, and close
/// the channels whose funding it lacks.
pub async fn until_caught_up(bitcoind: &Bitcoind, seen: impl IntoIterator<Item = BestBlock>) {
    let outage = Outage::default();
    for block in seen {
        loop {
            bitcoind.resume(Some(block.into()));
            let Err(error) = bitcoind.ready().await else { break };
            if outage.failed() {
                tracing::warn!(%error, "the takeover waits for bitcoind");
            }
        }
    }
}

/// Moves each monitor to its checkpoint. One whose block bitcoind does not know stays, and replays all blocks.
pub(super) async fn skip_to_checkpoints<S, B, F, L>(
    source: &impl BlockSource,
    headers: &HeaderCache,
    (monitors, parts): (&[ReadMonitor<S>], &MonitorParts<B, F, L>),
    kv: &BufferedKv,
) where
    S: EcdsaChannelSigner,
    B: Deref<Target: BroadcasterInterface> + Clone,
    F: Deref<Target: FeeEstimator> + Clone,
    L: Deref<Target: Logger>,
{
    let MonitorParts { broadcaster, fees, logger, .. } = parts;
    for ReadMonitor { monitor, stored, .. } in monitors {
        let Some((height, hash)) = stored.open_at.zip(checkpoints::read(kv, monitor.channel_id())) else { continue };
        let block = match headers.look_up(&hash) {
            Some(known) => Some(**known),
            None => source.get_header(&hash, None).await.ok(),
        };
        if let Some(block) = block.filter(|block| block.height > height) {
            monitor.block_connected(&block.header, &[], block.height, broadcaster.clone(), fees.clone(), logger);
        }
    }
}

/// Brings the monitors and the `others` to the tip. After a failure, each continues from the block that it has reached.
///
/// A monitor stops before a commitment that it [`lacks`], unless that is among the `recalled` ones. The result lists each
/// such monitor by its index.
pub(super) async fn sync<S, B, F, L>(
    blocks: &CachedBlocks<'_, impl BlockSource>,
    network: Network,
    headers: &mut HeaderCache,
    (monitors, parts): (&[ReadMonitor<S>], &MonitorParts<B, F, L>),
    recalled: &[Txid],
    others: Vec<(BlockHash, &(dyn Listen + Send + Sync))>,
) -> (ValidatedBlockHeader, Vec<(usize, Lack)>)
where
    S: EcdsaChannelSigner + Send,
    B: Deref<Target: BroadcasterInterface> + Clone + Sync,
    F: Deref<Target: FeeEstimator> + Clone + Sync,
    L: Deref<Target: Logger> + Sync,
{
    let (summary, mut listeners) = (&Mutex::default(), Vec::with_capacity(monitors.len()));
    for ReadMonitor { monitor, .. } in monitors {
        let watched = Mutex::new(outpoints(monitor.get_outputs_to_watch()));
        let catch_up = CatchUp::new(Arc::clone(&parts.known_height));
        let listener = MonitorListener { monitor, parts, catch_up, watched, summary, recalled, lack: OnceLock::new() };
        listeners.push((monitor.current_best_block().block_hash, listener));
    }
    // The monitors are up to fifty blocks behind. Few of these concern any of them, and the others are not even fetched.
    let tip = headers.follow(blocks, network).await.ok().map(|tip| tip.header.block_hash());
    let summarised = tip.into_iter().flat_map(|tip| headers.ancestors(tip));
    let summarised = summarised.map_while(|hash| Some((hash, *headers.look_up(&hash)?, blocks.cache.summary(&hash)?)));
    for (hash, known, summary) in summarised.collect::<Vec<_>>().into_iter().rev() {
        let mut whole = None;
        for (at, listener) in listeners.iter_mut().filter(|(at, _)| *at == known.header.prev_blockhash) {
            if listener.is_concerned(summary) {
                if whole.is_none() {
                    whole = Some(blocks.get_block(&hash).await);
                }
                let Some(Ok(BlockData::FullBlock(block))) = &whole else { continue };
                listener.block_connected(block, known.height);
            } else {
                listener.filtered_block_connected(&known.header, &[], known.height);
            }
            *at = hash;
        }
    }

    let of_monitors = listeners.iter().map(|(at, listener)| (*at, listener as &(dyn Listen + Send + Sync)));
    let tracked: Vec<Tracked<'_>> = others.into_iter().chain(of_monitors).map(Tracked::new).collect();
    let outage = Outage::default();
    loop {
        let behind = tracked.iter().map(|t| (t.at(), t)).collect();
        match synchronize_listeners(blocks, network, headers, behind).await {
            Ok(tip) => {
                let stopped = listeners.iter().enumerate().filter_map(|(at, (_, one))| Some((at, *one.lack.get()?)));
                return (tip, stopped.collect());
            }
            Err(error) => {
                if outage.failed() {
                    tracing::warn!(error = explain(error), "bitcoind is unavailable; the takeover waits for it");
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

/// A listener, and the block that it has reached.
struct Tracked<'a> {
    listener: &'a (dyn Listen + Send + Sync),
    at: Mutex<BlockHash>,
}

impl<'a> Tracked<'a> {
    fn new((at, listener): (BlockHash, &'a (dyn Listen + Send + Sync))) -> Self {
        Self { listener, at: Mutex::new(at) }
    }

    fn at(&self) -> BlockHash {
        *lock(&self.at)
    }

    fn is_at(&self, hash: BlockHash) {
        *lock(&self.at) = hash;
    }
}

impl Listen for Tracked<'_> {
    fn block_connected(&self, block: &Block, height: u32) {
        self.listener.block_connected(block, height);
        self.is_at(block.block_hash());
    }

    fn filtered_block_connected(&self, header: &Header, txdata: &TransactionData, height: u32) {
        self.listener.filtered_block_connected(header, txdata, height);
        self.is_at(header.block_hash());
    }

    fn blocks_disconnected(&self, fork: BestBlock) {
        self.listener.blocks_disconnected(fork);
        self.is_at(fork.block_hash);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
