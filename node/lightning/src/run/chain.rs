//! Follows the chain, and passes each block to the parts of the node in the order that they need.

use std::{sync::Arc, time::Duration};

use bitcoin::Network;
use holdfast_chain::{Bitcoind, HeaderCache, Outbox, explain};
use holdfast_wallet::Wallet;
use lightning::{
    chain::{BestBlock, Listen, chaininterface::BroadcasterInterface},
    events::EventsProvider,
};
use lightning_block_sync::{
    SpvClient,
    poll::{ChainPoller, ChainTip, ValidatedBlockHeader},
};
use tokio::{task::block_in_place, time::MissedTickBehavior};

use super::{events::Events, signer_first::SignerFirst};
use crate::{
    channels::spends::{ChannelSpends, watched},
    commit::{broadcaster::BufferedBroadcaster, queue::CommitQueue},
    ldk::{ChainMonitor, ChannelManager, Sweeper},
};

/// How often bitcoind is asked for a new block.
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
}

/// Where the blocks come from, and where to begin.
pub struct Synced {
    pub bitcoind: Arc<Bitcoind>,
    pub source: Arc<SignerFirst>,
    pub network: Network,
    pub headers: HeaderCache,
    pub tip: ValidatedBlockHeader,
}

impl Listen for Chain {
    fn block_connected(&self, block: &bitcoin::Block, height: u32) {
        block_in_place(|| {
            self.queue.with_state(|| {
                self.wallet.block_connected(block, height);
                self.manager.block_connected(block, height);
                self.events.payments.holds.saw_block(block.header.time);
                self.monitors.block_connected(block, height);
                self.events.channels.unfunded.saw_block(|| self.manager.list_channels());
                // This must happen now. Otherwise, an output that has left its monitor and has not reached the sweeper
                // would be missing from the balance.
                self.monitors.process_pending_events(&*self.events);
                self.spends.block_connected(&block.txdata, height, &watched(&self.monitors));
                for (channel, outputs) in self.spends.found_again(&self.monitors) {
                    // The sweeper ignores outputs that it already has.
                    self.events.channels.sweep(outputs, Some(channel));
                }
                self.sweeper.block_connected(block, height);
                sweep(&self.sweeper);
                // Through the commit queue, because the wallet knows a payment before the store does (P2).
                for tx in self.wallet.unconfirmed() {
                    self.broadcaster.broadcast_transactions(&[&tx]);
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
        block_in_place(|| {
            self.queue.with_state(|| {
                self.wallet.filtered_block_connected(header, txdata, height);
                self.manager.filtered_block_connected(header, txdata, height);
                self.monitors.filtered_block_connected(header, txdata, height);
                self.sweeper.filtered_block_connected(header, txdata, height);
            });
        });
    }

    fn blocks_disconnected(&self, fork: BestBlock) {
        tracing::info!(height = fork.height, "the chain was reorganised above this height");
        block_in_place(|| {
            self.queue.with_state(|| {
                self.wallet.blocks_disconnected(fork);
                self.manager.blocks_disconnected(fork);
                self.monitors.blocks_disconnected(fork);
                self.sweeper.blocks_disconnected(fork);
                self.spends.blocks_disconnected(fork.height);
            });
        });
        for tx in self.spends.unconfirmed() {
            self.outbox.send(vec![tx]);
        }
    }
}

/// Runs until dropped.
pub async fn follow(chain: Chain, synced: Synced) {
    let Synced { source, network, mut headers, tip, .. } = synced;
    let mut client = SpvClient::new(tip, ChainPoller::new(source, network), &mut headers, &chain);
    let mut poll = tokio::time::interval(POLL);
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut away = false;
    loop {
        poll.tick().await;
        match client.poll_best_tip().await {
            Ok((tip, _)) => {
                if std::mem::take(&mut away) {
                    tracing::info!("bitcoind is back");
                }
                if let ChainTip::Better(_) = tip {
                    chain.monitors.archive_fully_resolved_channel_monitors();
                    chain.events.channels.unfunded.keep(&chain.monitors.list_monitors());
                    block_in_place(|| chain.queue.with_state(|| chain.events.channels.backups.refresh()));
                }
            }
            Err(error) if !std::mem::replace(&mut away, true) => {
                tracing::warn!(error = explain(error), "bitcoind is unavailable; the node waits for it");
            }
            Err(_) => {}
        }
    }
}

pub fn sweep(sweeper: &Sweeper) {
    if sweeper.regenerate_and_broadcast_spend_if_necessary().is_err() {
        tracing::warn!("cannot sweep the outputs of closed channels now");
    }
}
