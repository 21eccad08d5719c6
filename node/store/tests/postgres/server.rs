//! What the tests need besides a server: a node and its leader.

pub use holdfast_postgres::server::{Pair, Proxy, Server, until};
use holdfast_store::leader::{KnownLeader, Leadership, ReplicaInfo, stand};
use holdfast_store::postgres::{NodeIdentity, PgConfig, PgStore, migrate};

pub const NODE: NodeIdentity = NodeIdentity { node_id: [2; 33], network: bitcoin::Network::Regtest };

pub fn replica(name: &str) -> ReplicaInfo {
    ReplicaInfo { name: name.into(), api_address: format!("{name}:9736"), peer_address: format!("{name}:9735") }
}

/// Migrates and leads. The signer knows no term.
pub async fn lead(config: &PgConfig, name: &str) -> Leadership {
    migrate(config).await.unwrap();
    stand(config, &replica(name), async || Ok::<_, String>(KnownLeader::default()), drop).await.unwrap()
}

/// Leads and opens the store.
pub async fn open(config: &PgConfig) -> (Leadership, PgStore) {
    let leadership = lead(config, "first").await;
    let store = PgStore::open(config, leadership.term, NODE).await.unwrap();
    (leadership, store)
}
