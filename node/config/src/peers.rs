//! `[peers]`: the Lightning network (BOLT 8).

use std::net::SocketAddr;

use holdfast_front::{Balancers, InboundLimits};
use lightning::ln::msgs::SocketAddress;
use serde::{Deserialize, Deserializer, de::Error as _};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PeersConfig {
    pub listen: SocketAddr,
    /// The addresses announced to other nodes.
    #[serde(deserialize_with = "socket_addresses")]
    pub announce: Vec<SocketAddress>,
    /// The limit for connections that peers opened.
    pub max_inbound: u32,
    /// The limit for such connections from one address.
    pub max_inbound_per_address: u32,
    pub balancers: Balancers,
    /// Whether to store our encrypted backup with peers.
    pub leave_backup: bool,
}

impl PeersConfig {
    pub fn limits(&self) -> InboundLimits {
        InboundLimits { in_all: self.max_inbound, from_one_address: self.max_inbound_per_address }
    }
}

impl Default for PeersConfig {
    fn default() -> Self {
        let listen = SocketAddr::from(([0, 0, 0, 0], 9735));
        Self {
            listen,
            announce: Vec::new(),
            max_inbound: 1000,
            max_inbound_per_address: 250,
            balancers: Balancers::default(),
            leave_backup: true,
        }
    }
}

fn socket_addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SocketAddress>, D::Error> {
    Vec::<String>::deserialize(deserializer)?
        .into_iter()
        .map(|text| text.parse().map_err(|e| D::Error::custom(format!("announce: `{text}`: {e}"))))
        .collect()
}
