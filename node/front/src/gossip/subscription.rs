//! Decides when a peer's feed may take its next step, so that gossip never delays payments.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_ops::token_bucket::{Bucket, Rate};
use tokio::{
    sync::{SemaphorePermit, watch},
    time::sleep_until,
};

use super::{feed::Feed, graph::Graph};

/// In bytes: the graph of the main network twice, and then about once in ten minutes.
const OF_PEER: Rate = Rate { at_once: 100 << 20, within: Duration::from_secs(1200) };

pub struct Subscription<'a> {
    pub feed: Feed,
    graph: &'a Graph,
    published: watch::Receiver<u64>,
    /// The end of the store's log when the peer connected, until the feed begins.
    connected_at: Option<u64>,
    bucket: Bucket,
    not_before: Instant,
}

impl<'a> Subscription<'a> {
    pub fn new(graph: &'a Graph) -> Self {
        let (published, now) = (graph.published.subscribe(), Instant::now());
        let connected_at = Some(*published.borrow());
        Self {
            feed: Feed::default(),
            graph,
            published,
            connected_at,
            bucket: Bucket::full(OF_PEER, now),
            not_before: now,
        }
    }

    /// Waits until there is gossip for the peer, and it is the peer's turn. This method is cancel safe.
    pub async fn turn(&mut self) -> Option<SemaphorePermit<'a>> {
        let loaded = self.graph.complete().await;
        if let Some(position) = self.connected_at.take() {
            self.feed.begin_at(position.max(loaded));
        }
        self.published.wait_for(|end| self.feed.is_behind(*end)).await.ok()?;
        if self.not_before > Instant::now() {
            sleep_until(self.not_before.into()).await;
        }
        self.graph.turns.acquire().await.ok()
    }

    /// Delays the next turn by at least this long.
    pub fn pause(&mut self, time: Duration) {
        self.not_before = self.not_before.max(Instant::now() + time);
    }

    pub fn next(&mut self) -> Vec<Arc<[u8]>> {
        let (step, now) = (self.graph.step(&mut self.feed), Instant::now());
        self.not_before = now + self.bucket.borrow(step.cost, OF_PEER, now);
        step.messages
    }
}
