//! `[fronts]`: separate machines that hold the connections to peers.

use std::net::SocketAddr;

use holdfast_wire::link::Timeout;
use serde::Deserialize;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FrontsConfig {
    /// Where fronts connect. Without it, the leader runs a front of its own.
    pub listen: Option<SocketAddr>,
    #[serde(rename = "timeout_ms")]
    pub timeout: Timeout,
}

impl FrontsConfig {
    /// Refuses keys in the configuration's `text` that would do nothing, because separate fronts have their own.
    pub(super) fn check(&self, text: &str) -> Result<(), String> {
        let peers = text.parse::<toml::Table>().ok().and_then(|mut tables| tables.remove("peers"));
        let is_set = |key: &&str| peers.as_ref().is_some_and(|peers| peers.get(*key).is_some());
        match ["listen", "max_inbound", "max_inbound_per_address", "balancers"].into_iter().find(is_set) {
            Some(key) if self.listen.is_some() => {
                Err(format!("with fronts.listen, this replica accepts no peers itself: move peers.{key} to front.toml"))
            }
            _ => Ok(()),
        }
    }
}
