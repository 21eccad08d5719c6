//! Watches the bitcoinds, and keeps chain data fresh for a takeover.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use holdfast_api::{BitcoindPart, Part};
use holdfast_chain::{BlockCache, HeaderCache, Position, Status, explain};
use holdfast_model::ReadError;
use holdfast_ops::{outage::Outage, tick};
use tokio::time::{sleep, timeout};

use super::{Replica, away};

/// Headers and blocks that a standby keeps in memory, so that a takeover need not fetch them.
#[derive(Default)]
pub(super) struct RecentChain {
    pub(super) headers: HeaderCache,
    pub(super) blocks: BlockCache,
}

/// Time between two rounds.
const PACE: Duration = Duration::from_secs(1);
/// Time between two looks of a replica that wants to lead.
const QUICK: Duration = Duration::from_millis(100);
/// Time between two refreshes of the fee estimates, unless a block comes.
const FEES: Duration = Duration::from_secs(10);

impl Replica {
    /// Runs on leaders and standbys until aborted.
    pub(super) async fn watch_chain(self: Arc<Self>) {
        tokio::join!(self.keep_recent_chain(), self.keep_fees(), self.log_bitcoinds());
    }

    /// The bitcoinds as one part, which is available if the node could follow the chain.
    pub(super) fn bitcoind_part(&self, status: &Status) -> Part {
        let no_fees = || (!self.fees.ready()).then(|| "has not answered the calls for fee estimates yet".to_owned());
        let well = status.endpoints.iter().filter(|endpoint| endpoint.trouble.is_none());
        Part {
            name: "bitcoind".into(),
            away: status.trouble.clone().or_else(no_fees),
            took: well.filter_map(|endpoint| endpoint.took).min(),
        }
    }

    pub(super) async fn until_chain_is_usable(&self) {
        while self.read_position().await.is_err() || self.bitcoind.ready().await.is_err() || !self.fees.ready() {
            sleep(QUICK).await;
        }
    }

    pub(super) async fn until_chain_is_unusable(&self) {
        while self.chain_trouble().is_none() {
            sleep(QUICK).await;
        }
    }

    pub(super) fn chain_trouble(&self) -> Option<String> {
        self.bitcoind_part(&self.bitcoind.status()).away
    }

    /// Learns from the database how far the node has followed the chain.
    async fn read_position(&self) -> Result<(), ReadError> {
        let (namespace, name) = Position::RECORD;
        // A database without a node may have no tables.
        let records = match self.reader.node().await? {
            Some(_) => self.reader.records(namespace).await?,
            None => Vec::new(),
        };
        // The record only saves a futile takeover. Without it, the leader learns the position when it loads the node.
        let position = records.iter().find(|(key, _)| key == name).and_then(|(_, bytes)| Position::decode(bytes));
        if let Some(position) = &position {
            self.fees.inherit(position.least_for_anchors);
            self.bitcoind.look_for(position.tip.block_hash).await;
        }
        self.bitcoind.resume(position);
        Ok(())
    }

    /// Ends when this replica leads, because its node then follows the chain itself.
    async fn keep_recent_chain(&self) {
        loop {
            // The other loops report outages.
            let is_read = self.read_position().await.is_ok();
            let status = self.bitcoind.status();
            let height = status.height.filter(|_| is_read && self.bitcoind_part(&status).away.is_none());
            let stands_by = self.chain.lock().await.is_some();
            let _ = self.reader.show_reach(self.reach(height.filter(|_| stands_by))).await;
            // A takeover can take the lock between two blocks.
            let (began, mut is_done) = (Instant::now(), false);
            while !is_done && began.elapsed() < PACE {
                let mut chain = self.chain.lock().await;
                let Some(RecentChain { headers, blocks }) = &mut *chain else {
                    if stands_by {
                        // One more round tells the others that this replica no longer stands by.
                        break;
                    }
                    return;
                };
                if height.is_none() {
                    break;
                }
                let fetched = match headers.follow(&*self.bitcoind, self.config.network).await {
                    Ok(tip) => blocks.follow(&*self.bitcoind, headers, tip.header.block_hash()).await,
                    Err(error) => Err(error),
                };
                self.has_blocks.fetch_or(matches!(fetched, Ok(true)), Ordering::Relaxed);
                is_done = fetched.unwrap_or_else(|error| {
                    tracing::debug!(error = explain(error), "cannot fetch the newest blocks");
                    true
                });
            }
            if is_done || height.is_none() {
                sleep(PACE).await;
            }
        }
    }

    async fn keep_fees(&self) {
        let outage = Outage::default();
        loop {
            let (began, height) = (Instant::now(), self.bitcoind.status().height);
            let refreshed = self.fees.refresh(&self.bitcoind).await;
            if self.bitcoind.status().trouble.is_none() {
                away::tell(&outage, "fee estimation", refreshed.as_ref().err().map(ToString::to_string).as_deref());
            }
            let pause = if refreshed.is_ok() && self.fees.ready() { FEES } else { PACE };
            sleep(QUICK).await;
            let _ = timeout(pause.saturating_sub(began.elapsed()), self.bitcoind.height_changed(height)).await;
        }
    }

    async fn log_bitcoinds(&self) {
        let (all, mut each) = (Outage::default(), HashMap::<String, Outage>::new());
        // The first answers take a moment.
        sleep(PACE).await;
        loop {
            let status = self.bitcoind.status();
            let away = self.bitcoind_part(&status).away;
            away::tell(&all, "bitcoind", away.as_deref());
            each.retain(|name, _| status.endpoints.iter().any(|endpoint| endpoint.name == *name));
            for endpoint in status.endpoints.into_iter().filter(|_| away.is_none()) {
                let (bitcoind, outage) = (&endpoint.name, each.entry(endpoint.name.clone()).or_default());
                match &endpoint.trouble {
                    Some(why) if outage.failed() => tracing::warn!(bitcoind, "a bitcoind is in trouble: {why}"),
                    None if outage.over().is_some() => tracing::info!(bitcoind, "a bitcoind is well again"),
                    _ => {}
                }
            }
            tick::next(PACE).await;
        }
    }
}

pub(super) fn each_bitcoind(status: Status) -> Vec<BitcoindPart> {
    let parts = status.endpoints.into_iter().map(|endpoint| BitcoindPart {
        part: Part { name: endpoint.name, away: endpoint.trouble, took: endpoint.took },
        height: endpoint.height,
        pruned_below: endpoint.pruned_below,
    });
    parts.collect()
}
