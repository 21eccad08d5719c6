//! The options that say which way a payment takes, and what it carries.

use std::collections::HashMap;

use holdfast_proto::node::v1;

use crate::values::{Hex32, NodeId};

#[derive(Clone, Debug, clap::Args)]
pub struct Route {
    /// Leave only through this channel; may be repeated. With an invoice of this node, it rebalances
    #[arg(long = "first-channel", value_name = "CHANNEL_ID")]
    first_channels: Vec<Hex32>,
    /// To rebalance with an invoice of this node: return through this peer
    #[arg(long, value_name = "NODE_ID")]
    last_node: Option<NodeId>,
    /// A custom record for the payee, with a type from 65536 on; may be repeated
    #[arg(long = "record", value_name = "TYPE=HEX", value_parser = record)]
    records: Vec<(String, String)>,
}

impl Route {
    pub fn is_given(&self) -> bool {
        self.limits().is_some() || !self.records.is_empty()
    }

    pub fn limits(&self) -> Option<v1::RouteLimits> {
        (!self.first_channels.is_empty() || self.last_node.is_some()).then(|| v1::RouteLimits {
            first_channel_ids: self.first_channels.iter().map(|id| id.0.clone()).collect(),
            last_node_id: self.last_node.clone().map(|id| id.0).unwrap_or_default(),
            ..Default::default()
        })
    }

    pub fn records(&self) -> HashMap<String, String> {
        self.records.iter().cloned().collect()
    }
}

fn record(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(kind, value)| kind.parse::<u64>().is_ok() && hex::decode(value).is_ok());
    parts.map(|(kind, value)| (kind.into(), value.into())).ok_or_else(|| "must be like 696969=c0ffee".into())
}
