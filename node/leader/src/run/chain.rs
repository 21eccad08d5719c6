//! Follows the chain, and passes each block to the parts of the node in the order that they need.

use std::{future::pending, mem, sync::Arc, time::Duration};

use bitcoin::{Network, Transaction};
use holdfast_chain::{Bitcoind, FeeEstimates, HeaderCache, Outbox, Position, explain, touching};
use holdfast_commit::{broadcaster::BufferedBroadcaster, events::LockedEventHandler, queue::CommitQueue, trim::lacks};
use holdfast_encoding::is_commitment;
use holdfast_lightning::{
    channels::{
        fee_bumper::reorganised,
        spends::{ChannelSpends, watched},
    },
    ldk::{ChainMonitor, ChannelManager, Sweeper},
};
use holdfast_model::{KvKey, KvWrite};
use holdfast_wallet::Wallet;
use lightning::{
    chain::{BestBlock, Listen, chaininterface::BroadcasterInterface},
    events::EventsProvider,
};
use lightning_block_sync::{
    SpvClient,
    poll::{ChainPoller, ChainTip, ValidatedBlockHeader},
};
use tokio::{
    sync::watch,
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{catch_up::CatchUp, events::Events, handled::HandledBlocks, signer_first::SignerFirst};

/// How often to try again for blocks that LDK or the signer lacks.
const POLL: Duration = Duration::from_secs(1);

/// The parts of the node that follow the chain.
pub struct Chain {
    pub queue: Arc<CommitQueue>,
    pub manager: Arc<ChannelManager>,
    pub monitors: Arc<ChainMonitor>,
    pub sweeper: Arc<Sweeper>,
    pub wallet: Arc<Wallet>,
    pub broadcaster: Arc<BufferedBroadcaster>,
    pub events: Arc<Events>,
    pub spends: Arc<ChannelSpends>,
    pub outbox: Outbox,
    pub catch_up: CatchUp,
    pub fees: Arc<FeeEstimates>,
    /// Turns true at a block with a commitment that a monitor [`lacks`]. The node follows the chain no further, so the
    /// leader must hand over.
    pub withholds: watch::Sender<bool>,
}

/// Where the blocks come from, and where to begin.
pub(crate) struct Synced {
    pub bitcoind: Arc<Bitcoind>,
    pub source: Arc<SignerFirst>,
    pub network: Network,
    pub headers: HeaderCache,
    pub tip: ValidatedBlockHeader,
}

impl Chain {
    /// The work that waits for the last of several new blocks.
    pub fn reached_tip(&self) {
        let channels = &self.events.channels;
        channels.fee_bumper.claims.wake();
        self.monitors.archive_fully_resolved_channel_monitors();
        channels.unfunded.keep(&self.monitors.list_monitors());
        block_in_place(|| self.queue.with_state(|locked| channels.backups.refresh(locked)));
    }

    /// Whether the node must not see the block with these transactions.
    fn must_withhold<'a>(&self, txs: impl Iterator<Item = &'a Transaction>) -> bool {
        let commitments: Vec<_> = txs.filter(|tx| is_commitment(tx)).collect();
        let has_lack =
            |id| self.monitors.get_monitor(id).is_ok_and(|one| lacks(&one, commitments.iter().copied()).is_some());
        if !commitments.is_empty() && block_in_place(|| self.monitors.list_monitors().into_iter().any(has_lack)) {
            self.withholds.send_replace(true);
        }
        *self.withholds.borrow()
    }
}

impl Listen for Chain {
    fn block_connected(&self, block: &bitcoin::Block, height: u32) {
        if self.must_withhold(block.txdata.iter()) {
            return;
        }
        block_in_place(|| {
            self.queue.with_state(|locked| {
                self.events.ledger.before_block(locked, block);
                self.wallet.block_connected(block, height);
                FeeEstimates::without_demands(|| self.manager.block_connected(block, height));
                self.events.payments.holds.saw_block(block.header.time);
                // Otherwise, each monitor would search the whole block.
                let relevant = touching(block, &watched(&self.monitors));
                if !self.catch_up.skips((&block.header, height), !relevant.is_empty()) {
                    self.queue.pending().block = Some(block.header);
                    self.monitors.filtered_block_connected(&block.header, &relevant, height);
                }
                let (open, history) = (self.manager.list_channels(), &self.events.channels.history);
                history.saw_open(&open);
                self.events.payments.closed.saw_blocks(locked, open);
                self.events.channels.unfunded.saw_block(|| self.manager.list_channels());
                // This must happen now. Otherwise, an output that has left its monitor and has not reached the sweeper
                // would be missing from the balance.
                self.monitors.process_pending_events(&self.events.under(locked));
                self.spends.block_connected(&block.txdata, height, &watched(&self.monitors));
                self.spends.each_confirmed(|tx, height| history.saw_spend(tx, height));
                for (channel, outputs) in self.spends.found_again(&self.monitors) {
                    // The sweeper ignores outputs that it already has.
                    self.events.channels.sweep(outputs, Some(channel));
                }
                self.sweeper.block_connected(block, height);
                sweep(&self.sweeper);
                self.events.ledger.follow(locked);
                // Through the commit queue, because the wallet knows a payment before the store does (P2).
                for package in self.wallet.unconfirmed_packages() {
                    self.broadcaster.broadcast_transactions(&package.iter().collect::<Vec<_>>());
                }
            });
        });
        tracing::debug!(height, block = %block.block_hash(), "connected a block");
        // These were in a block before, so they need not wait for a commit.
        for tx in self.spends.unconfirmed() {
            self.outbox.send(vec![tx]);
        }
    }

    fn filtered_block_connected(
        &self,
        header: &bitcoin::block::Header,
        txdata: &lightning::chain::transaction::TransactionData,
        height: u32,
    ) {
        if self.must_withhold(txdata.iter().map(|(_, tx)| *tx)) {
            return;
        }
        block_in_place(|| {
            self.queue.with_state(|_| {
                self.wallet.filtered_block_connected(header, txdata, height);
                self.manager.filtered_block_connected(header, txdata, height);
                self.monitors.filtered_block_connected(header, txdata, height);
                self.sweeper.filtered_block_connected(header, txdata, height);
            });
        });
    }

    fn blocks_disconnected(&self, fork: BestBlock) {
        if *self.withholds.borrow() {
            return;
        }
        tracing::info!(height = fork.height, "the chain was reorganised above this height");
        block_in_place(|| {
            self.queue.with_state(|_| {
                self.wallet.blocks_disconnected(fork);
                self.manager.blocks_disconnected(fork);
                if let Some((header, height)) = self.catch_up.take_skipped() {
                    self.monitors.filtered_block_connected(&header, &[], height);
                }
                let logger = &self.events.channels.fee_bumper.logger;
                for id in self.monitors.list_monitors() {
                    if let Ok(monitor) = self.monitors.get_monitor(id) {
                        reorganised::disconnect(&*monitor, fork, &self.broadcaster, &self.fees, logger);
                    }
                }
                self.sweeper.blocks_disconnected(fork);
                self.spends.blocks_disconnected(fork.height);
            });
        });
        for tx in self.spends.unconfirmed() {
            self.outbox.send(vec![tx]);
        }
    }
}

/// Runs until dropped. It signals `blocks` when all parts have new blocks, or have lost some to a reorganisation.
pub(super) async fn follow(chain: Chain, synced: Synced, handled: Arc<HandledBlocks>, blocks: watch::Sender<()>) {
    let Synced { bitcoind, source, network, mut headers, tip } = synced;
    let mut client = SpvClient::new(tip, ChainPoller::new(source.clone(), network), &mut headers, &chain);
    let mut stored = None;
    let mut is_at_tip = false;
    while !*chain.withholds.borrow() {
        let ours = block_in_place(|| chain.manager.current_best_block());
        if stored.replace(ours) != Some(ours) {
            store_position(&chain, &bitcoind, ours);
        }
        if source.is_done_with(ours.block_hash).await {
            handled.connected(ours.height);
        }
        if mem::take(&mut is_at_tip) && source.has_shown(ours.block_hash).await {
            bitcoind.tip_changed(ours.block_hash).await;
        } else {
            let _ = timeout(POLL, bitcoind.tip_changed(ours.block_hash)).await;
        }
        match client.poll_best_tip().await {
            Ok((ChainTip::Better(_), true)) => {
                chain.reached_tip();
                blocks.send_replace(());
            }
            Ok((ChainTip::Common, _)) => is_at_tip = true,
            // The replica logs the outage, or the block that is missing.
            Ok(_) => sleep(POLL).await,
            Err(error) => {
                tracing::debug!(error = explain(error), "cannot follow the chain");
                sleep(POLL).await;
            }
        }
    }
    pending().await
}

/// Tells the standbys how far their bitcoinds must have come before they may lead.
fn store_position(chain: &Chain, bitcoind: &Bitcoind, tip: BestBlock) {
    let (namespace, name) = Position::RECORD;
    let key = KvKey { primary: namespace.into(), secondary: String::new(), key: name.into() };
    let mut position = bitcoind.position(tip);
    position.least_for_anchors = chain.fees.least_for_anchors();
    chain.queue.kv(KvWrite::Put { key, value: position.encode() });
    bitcoind.resume(Some(tip.into()));
}

pub fn sweep(sweeper: &Sweeper) {
    if sweeper.regenerate_and_broadcast_spend_if_necessary().is_err() {
        tracing::warn!("cannot sweep the outputs of closed channels now");
    }
}
