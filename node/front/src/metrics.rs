//! The front's metrics. docs/reference/metrics.md describes each metric.

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

/// Clones share their values.
#[derive(Clone, Default)]
pub struct Metrics {
    pub connections: Gauge,
    pub handshakes: Counter,
    pub turned_away: Counter,
    pub relayed: Counter,
    pub graph_messages: Gauge,
    pub gossip_offered: Counter,
    pub gossip_dropped: Counter,
    pub gossip_sent_bytes: Counter,
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        registry.register("connections", "Connected peers", self.connections.clone());
        registry.register("graph_messages", "Gossip messages in the copy of the graph", self.graph_messages.clone());
        for (name, help, counter) in [
            ("handshakes", "Completed handshakes", &self.handshakes),
            ("turned_away", "Connections that exceeded a limit", &self.turned_away),
            ("relayed_messages", "Messages between peers and the leader", &self.relayed),
            ("gossip_offered", "Gossip messages passed on to the leader", &self.gossip_offered),
            ("gossip_dropped", "Gossip messages that were forged or exceeded a limit", &self.gossip_dropped),
            ("gossip_sent_bytes", "Bytes of gossip sent to peers", &self.gossip_sent_bytes),
        ] {
            registry.register(name, help, counter.clone());
        }
    }
}
