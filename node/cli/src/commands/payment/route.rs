//! The options that say which way a payment takes, and what it carries.

use std::collections::BTreeMap;

use holdfast_proto::node::v1;

use crate::{
    cluster::Cluster,
    failure::Failure,
    names::{ChannelName, NodeName},
};

#[derive(Clone, Debug, clap::Args)]
pub struct Route {
    /// Leave only through this channel; may be repeated. With an invoice of this node, it rebalances
    #[arg(long = "first-channel", value_name = "CHANNEL_ID")]
    first_channels: Vec<ChannelName>,
    /// To rebalance with an invoice of this node: return through this peer
    #[arg(long, value_name = "NODE_ID")]
    last_node: Option<NodeName>,
    /// A custom record for the payee, with a type from 65536 on; may be repeated
    #[arg(long = "record", value_name = "TYPE=HEX", value_parser = record)]
    records: Vec<(String, String)>,
}

impl Route {
    pub fn is_given(&self) -> bool {
        self.has_limits() || !self.records.is_empty()
    }

    pub async fn limits(&self, cluster: &Cluster) -> Result<Option<v1::RouteLimits>, Failure> {
        let mut limits = v1::RouteLimits::default();
        for channel in &self.first_channels {
            limits.first_channel_ids.push(channel.id(cluster).await?);
        }
        if let Some(node) = &self.last_node {
            limits.last_node_id = node.id(cluster).await?;
        }
        Ok(self.has_limits().then_some(limits))
    }

    fn has_limits(&self) -> bool {
        !self.first_channels.is_empty() || self.last_node.is_some()
    }

    pub fn records(&self) -> BTreeMap<String, String> {
        self.records.iter().cloned().collect()
    }
}

fn record(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(kind, value)| kind.parse::<u64>().is_ok() && hex::decode(value).is_ok());
    parts.map(|(kind, value)| (kind.into(), value.into())).ok_or_else(|| "must be like 696969=c0ffee".into())
}
