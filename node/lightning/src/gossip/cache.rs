//! Keeps the network graph and the channels' scores for the next leader. Losing them costs a new sync and nothing else.

use std::{
    hash::{DefaultHasher, Hasher},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bitcoin::Network;
use holdfast_model::Caches;
use lightning::{
    routing::scoring::ProbabilisticScoringDecayParameters,
    util::ser::{ReadableArgs, Writeable},
};
use tokio::task::block_in_place;

use crate::ldk::{Graph, Logger, Scorer};

const GRAPH: &str = "graph";
const SCORER: &str = "scorer";

/// The graph and scores that the last leader stored.
pub struct GossipCache {
    caches: Box<dyn Caches>,
    graph: Option<Vec<u8>>,
    scorer: Option<Vec<u8>>,
}

impl GossipCache {
    pub async fn load(caches: Box<dyn Caches>) -> Self {
        let (graph, scorer) = tokio::join!(caches.load(GRAPH), caches.load(SCORER));
        Self { caches, graph, scorer }
    }

    pub fn read(self, network: Network, logger: &Logger) -> (Arc<Graph>, Scorer, Saver) {
        let graph = self.graph.and_then(|bytes| match Graph::read(&mut bytes.as_slice(), logger.clone()) {
            Ok(graph) => Some(graph),
            Err(error) => {
                tracing::warn!(?error, "the stored network graph does not parse; starting with an empty graph");
                None
            }
        });
        let graph = Arc::new(graph.unwrap_or_else(|| Graph::new(network, logger.clone())));
        let decay = ProbabilisticScoringDecayParameters::default();
        let args = || (decay, graph.clone(), logger.clone());
        let scorer = self.scorer.and_then(|bytes| match Scorer::read(&mut bytes.as_slice(), args()) {
            Ok(scorer) => Some(scorer),
            Err(error) => {
                tracing::warn!(?error, "the stored scores do not parse; starting without scores");
                None
            }
        });
        let scorer = scorer.unwrap_or_else(|| Scorer::new(decay, graph.clone(), logger.clone()));
        (graph, scorer, Saver::new(self.caches))
    }
}

/// Stores the graph and the scores when they have changed. The larger they are, the less often.
pub struct Saver {
    caches: Box<dyn Caches>,
    graph: Saved,
    scorer: Saved,
}

struct Saved {
    name: &'static str,
    last: u64,
    next: Instant,
}

/// A test network's graph is saved every few seconds, the main network's 60 MB every hour.
const LEAST: Duration = Duration::from_secs(5);
const PER_MEGABYTE: Duration = Duration::from_secs(60);

impl Saver {
    fn new(caches: Box<dyn Caches>) -> Self {
        let saved = |name| Saved { name, last: 0, next: Instant::now() + LEAST };
        Self { caches, graph: saved(GRAPH), scorer: saved(SCORER) }
    }

    pub async fn save(&mut self, graph: &Graph, scorer: &Mutex<Scorer>) {
        self.graph.save(&mut *self.caches, || graph.encode()).await;
        let encode = || scorer.lock().unwrap_or_else(PoisonError::into_inner).encode();
        self.scorer.save(&mut *self.caches, encode).await;
    }
}

impl Saved {
    async fn save(&mut self, caches: &mut dyn Caches, encode: impl FnOnce() -> Vec<u8>) {
        if Instant::now() < self.next {
            return;
        }
        let (bytes, hash) = block_in_place(|| {
            let bytes = encode();
            let mut hasher = DefaultHasher::new();
            hasher.write(&bytes);
            (bytes, hasher.finish())
        });
        self.next = Instant::now() + pause_for(bytes.len());
        if hash == self.last {
            return;
        }
        match caches.store(self.name, bytes).await {
            Ok(()) => self.last = hash,
            // The next leader then starts with an older one, and peers send it what is new.
            Err(error) => tracing::warn!(%error, name = self.name, "could not store a cache; trying again later"),
        }
    }
}

fn pause_for(bytes: usize) -> Duration {
    LEAST + PER_MEGABYTE.mul_f64(bytes as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_networks_graph_is_saved_about_once_an_hour() {
        assert!(pause_for(60_000_000) > Duration::from_secs(3000));
        assert!(pause_for(5_000) < Duration::from_secs(6));
    }
}
