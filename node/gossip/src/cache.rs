//! Keeps the network graph and the pathfinder's memory for the next leader. Losing them costs only time.

use std::{
    hash::{DefaultHasher, Hasher},
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::Network;
use holdfast_model::{Caches, Version, Versions};
use holdfast_routing::{Map, Memory};
use lightning::{ln::msgs::DecodeError, util::ser::ReadableArgs};
use tokio::task::block_in_place;

use crate::{Graph, logger::TracingLogger};

const GRAPH: &str = "graph";
const MEMORY: &str = "routing-memory";

/// The graph and memory that a leader has stored.
#[derive(Default)]
pub struct GossipCache {
    graph: Option<Read<Arc<Graph>>>,
    memory: Option<Read<Memory>>,
    /// The pathfinder's copy of `graph`.
    map: Map,
}

struct Read<T> {
    value: T,
    version: Option<Version>,
    bytes: usize,
}

impl GossipCache {
    /// Reads those again whose version has changed. It can be cancelled.
    pub async fn follow(&mut self, caches: &dyn Caches, versions: &Versions, network: Network) {
        self.graph.take_if(|read| read.version.as_ref() != versions.caches.get(GRAPH));
        self.memory.take_if(|read| read.version.as_ref() != versions.caches.get(MEMORY));
        if self.graph.is_none() {
            let read = |mut bytes: &[u8]| Graph::read(&mut bytes, Arc::new(TracingLogger)).map(Arc::new);
            let graph = Read::from(caches, versions, GRAPH, read, || empty_graph(network)).await;
            self.map = block_in_place(|| Map::of(&graph.value.read_only()));
            self.graph = Some(graph);
        }
        if self.memory.is_none() {
            let read = |bytes: &[u8]| Memory::decode(bytes).ok_or(DecodeError::InvalidValue);
            self.memory = Some(Read::from(caches, versions, MEMORY, read, Memory::default).await);
        }
    }

    /// `caches` must be those of our term.
    pub fn take_over(self, caches: Box<dyn Caches>, network: Network) -> (Arc<Graph>, Map, Memory, Saver) {
        let (graph, graph_bytes) =
            self.graph.map_or_else(|| (empty_graph(network), 0), |read| (read.value, read.bytes));
        let memory = self.memory.map(|read| read.value).unwrap_or_default();
        let saved = |name, bytes| Saved { name, last: 0, next: Instant::now() + pause_for(bytes) };
        let map = self.map.renewed(&graph.read_only());
        (graph, map, memory, Saver { caches, graph: saved(GRAPH, graph_bytes), memory: saved(MEMORY, 0) })
    }
}

impl<T> Read<T> {
    async fn from(
        caches: &dyn Caches,
        versions: &Versions,
        name: &str,
        read: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
        empty: impl FnOnce() -> T,
    ) -> Self {
        let version = versions.caches.get(name).cloned();
        match caches.load(name).await.map(|stored| (block_in_place(|| read(&stored)), stored.len())) {
            Some((Ok(value), bytes)) => return Self { value, version, bytes },
            Some((Err(error), _)) => tracing::warn!(?error, name, "a stored cache does not parse; starting without it"),
            None => {}
        }
        Self { value: empty(), version, bytes: 0 }
    }
}

fn empty_graph(network: Network) -> Arc<Graph> {
    Arc::new(Graph::new(network, Arc::new(TracingLogger)))
}

/// Stores the graph and the memory when they have changed. The larger they are, the less often.
pub struct Saver {
    caches: Box<dyn Caches>,
    graph: Saved,
    memory: Saved,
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
    pub async fn save(&mut self, encode_graph: impl FnOnce() -> Vec<u8>, encode_memory: impl FnOnce() -> Vec<u8>) {
        self.graph.save(&mut *self.caches, encode_graph).await;
        self.memory.save(&mut *self.caches, encode_memory).await;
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
    use std::collections::HashMap;

    use bitcoin::{
        constants::ChainHash,
        secp256k1::{PublicKey, Secp256k1, SecretKey},
    };
    use holdfast_model::NotCached;
    use holdfast_requests::clock::since_epoch;
    use lightning::{
        ln::msgs::UnsignedChannelUpdate,
        routing::router::{Path, RouteHop},
        types::features::{ChannelFeatures, NodeFeatures},
        util::ser::Writeable,
    };

    use super::*;

    #[derive(Default)]
    struct Stored(HashMap<String, Vec<u8>>);

    #[async_trait::async_trait]
    impl Caches for Stored {
        async fn load(&self, name: &str) -> Option<Vec<u8>> {
            self.0.get(name).cloned()
        }

        async fn store(&mut self, name: &str, value: Vec<u8>) -> Result<(), NotCached> {
            self.0.insert(name.into(), value);
            Ok(())
        }
    }

    fn node(byte: u8) -> PublicKey {
        SecretKey::from_slice(&[byte; 32]).unwrap().public_key(&Secp256k1::new())
    }

    fn add_channel(graph: &Graph, id: u64) {
        let (now, features) = (since_epoch().as_secs(), ChannelFeatures::empty());
        graph.add_channel_from_partial_announcement(id, None, now, features, node(2).into(), node(1).into()).unwrap();
        for channel_flags in [0, 1] {
            let policy = UnsignedChannelUpdate {
                chain_hash: ChainHash::REGTEST,
                short_channel_id: id,
                timestamp: now.try_into().unwrap(),
                message_flags: 1,
                channel_flags,
                cltv_expiry_delta: 40,
                htlc_minimum_msat: 0,
                htlc_maximum_msat: 1_000_000,
                fee_base_msat: 0,
                fee_proportional_millionths: 0,
                excess_data: vec![],
            };
            graph.update_channel_unsigned(&policy).unwrap();
        }
    }

    fn pay(memory: &mut Memory, id: u64, amount_msat: u64) {
        let hop = RouteHop {
            pubkey: node(1),
            node_features: NodeFeatures::empty(),
            short_channel_id: id,
            channel_features: ChannelFeatures::empty(),
            fee_msat: amount_msat,
            cltv_expiry_delta: 40,
            maybe_announced_channel: true,
        };
        memory.settled(&Path { hops: vec![hop; 2], blinded_tail: None }, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_standby_has_the_newest_memory_and_the_newest_graph_whichever_was_stored_last() {
        for changes in [[GRAPH, MEMORY], [MEMORY, GRAPH]] {
            let graph = empty_graph(Network::Regtest);
            let mut memory = Memory::default();
            let (mut standby, mut stored, mut versions) = <(GossipCache, Stored, Versions)>::default();
            for id in [1, 2] {
                add_channel(&graph, id);
                pay(&mut memory, id, 5000 * id);
                for name in changes {
                    stored.store(name, if name == GRAPH { graph.encode() } else { memory.encode() }).await.unwrap();
                    versions.caches.insert(name.into(), id.to_string());
                    standby.follow(&stored, &versions, Network::Regtest).await;
                }
            }
            // Nothing has changed, so it must read nothing.
            standby.follow(&Stored::default(), &versions, Network::Regtest).await;
            let (graph, _, mut memory, _) = standby.take_over(Box::new(stored), Network::Regtest);
            assert_eq!(graph.read_only().channels().len(), 2, "{changes:?}");
            assert_eq!(memory.next_to_probe(2), Some((node(1), 10_000)), "{changes:?}");
        }
    }

    #[test]
    fn the_main_networks_graph_is_saved_about_once_an_hour() {
        assert!(pause_for(60_000_000) > Duration::from_secs(3000));
        assert!(pause_for(5_000) < Duration::from_secs(6));
    }
}
