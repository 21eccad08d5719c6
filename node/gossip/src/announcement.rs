//! Announces the node to the network.

use std::{sync::Arc, time::Duration};

use holdfast_hub::Graph as _;
use holdfast_ops::tick;
use holdfast_requests::clock::since_epoch;
use holdfast_signer_client::RemoteKeys;
use holdfast_wire::gossip::Gossip;
use lightning::{
    ln::msgs::{NodeAnnouncement, SocketAddress, UnsignedGossipMessage, UnsignedNodeAnnouncement},
    routing::gossip::{NodeAlias, NodeId},
    sign::NodeSigner,
    types::features::NodeFeatures,
    util::ser::Writeable,
};
use tokio::{task::block_in_place, time::sleep};

use super::{graph, intake::Intake};
use crate::Graph;

const LOOK: Duration = Duration::from_secs(5);
const SOON: Duration = Duration::from_secs(60);
const AGAIN: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub struct Announcement {
    pub alias: [u8; 32],
    pub color: [u8; 3],
    pub addresses: Vec<SocketAddress>,
}

pub struct Announcer {
    pub announcement: Announcement,
    pub features: NodeFeatures,
    pub keys: Arc<RemoteKeys>,
    pub graph: Arc<Graph>,
    pub intake: Arc<Intake>,
}

impl Announcer {
    /// Announces the node when the graph has its first channel, again a minute later for nodes that hear of the channel
    /// late, and then every hour.
    pub async fn run(self) {
        let mut pause = SOON;
        loop {
            // Nodes ignore the announcement of a node without a public channel.
            while !graph::knows(&self.graph.read_only(), &self.keys.node_id()) {
                tick::next(LOOK).await;
            }
            block_in_place(|| self.announce());
            sleep(std::mem::replace(&mut pause, AGAIN)).await;
        }
    }

    fn announce(&self) {
        let Announcement { alias, color, mut addresses } = self.announcement.clone();
        // BOLT 7 sorts them by their type, which is their first byte.
        addresses.sort_by_key(|address| address.encode()[0]);
        let contents = UnsignedNodeAnnouncement {
            features: self.features.clone(),
            timestamp: since_epoch().as_secs().try_into().unwrap_or(u32::MAX),
            node_id: NodeId::from_pubkey(&self.keys.node_id()),
            rgb: color,
            alias: NodeAlias(alias),
            addresses,
            excess_address_data: Vec::new(),
            excess_data: Vec::new(),
        };
        // The signer's client logs a refusal.
        if let Ok(signature) = self.keys.sign_gossip_message(UnsignedGossipMessage::NodeAnnouncement(&contents)) {
            self.intake.publish(Gossip::Node(NodeAnnouncement { signature, contents }));
        }
    }
}
