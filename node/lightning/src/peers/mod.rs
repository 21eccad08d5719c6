//! The node's side of the hub, which holds the connections. Every message about a channel passes through the [`gate`].
//!
//! Uses `commit`, `calls` and `gossip`, the hub, and LDK's channel manager.

pub mod blocklist;
pub mod dialer;
pub mod fronts;
pub mod gate;
pub mod handlers;
pub mod next_node;
pub mod onion_limiter;
pub mod restriction;
pub(crate) mod short_ids;
pub mod storage;

use std::{collections::BTreeMap, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_hub::Hub;
use holdfast_model::Effect;
use holdfast_proto::{
    error::Error,
    node::{count, v1},
};
use holdfast_requests::calls::{Calls, parse};

use self::{dialer::Dialer, storage::PeerStorage};
use crate::ldk::ChannelManager;

/// The operators' calls for peers.
pub struct Peers {
    pub calls: Arc<Calls>,
    pub manager: Arc<ChannelManager>,
    pub hub: Arc<Hub>,
    pub dialer: Arc<Dialer>,
    pub storage: Arc<PeerStorage>,
    pub unanswered: Arc<gate::unanswered::Unanswered>,
    pub peer_errors: Arc<gate::peer_errors::PeerErrors>,
}

impl Peers {
    /// The channels whose peer keeps refusing our update.
    pub fn refused_channels(&self) -> Vec<String> {
        let mut channels = self.manager.list_channels();
        channels.retain(|it| self.unanswered.is_refused(&(it.counterparty.node_id, it.channel_id)));
        channels.iter().map(|channel| channel.channel_id.to_string()).collect()
    }

    /// The channels whose peer keeps reporting an internal error.
    pub fn failing_channels(&self) -> Vec<String> {
        let now = tokio::time::Instant::now();
        let mut channels = self.manager.list_channels();
        channels.retain(|it| self.peer_errors.is_repeating(&(it.counterparty.node_id, it.channel_id), now));
        channels.iter().map(|channel| channel.channel_id.to_string()).collect()
    }

    pub async fn connect(&self, request: v1::ConnectPeerRequest) -> Result<v1::Peer, Error> {
        self.calls.must_run()?;
        let node_id = parse::node_id(&request.node_id)?;
        must_be_another(&self.manager, &node_id)?;
        request.address.parse::<holdfast_net::HostPort>().map_err(|why| Error::misuse("address", why))?;
        self.dialer.connect(node_id, &request.address).await?;
        self.calls.queue().effect(Effect::PeerAdded { node_id: node_id.serialize(), address: request.address.clone() });
        self.dialer.add(node_id, &request.address);
        self.calls.committed().await?;
        let node_id = node_id.to_string();
        let connected = self.list().into_iter().find(|peer| peer.node_id == node_id);
        // The peer may have disconnected again.
        Ok(connected.unwrap_or(v1::Peer { node_id, address: request.address, persistent: true, ..Default::default() }))
    }

    pub async fn disconnect(&self, request: v1::DisconnectPeerRequest) -> Result<v1::DisconnectPeerResponse, Error> {
        self.calls.must_run()?;
        let node_id = parse::node_id(&request.node_id)?;
        let has_channel = !self.manager.list_channels_with_counterparty(&node_id).is_empty();
        self.dialer.remove(&node_id, has_channel);
        // The next leader needs the address for the channel.
        if !has_channel {
            self.calls.queue().effect(Effect::PeerRemoved { node_id: node_id.serialize() });
        }
        self.hub.disconnect(&node_id);
        self.calls.committed().await?;
        Ok(v1::DisconnectPeerResponse {})
    }

    /// The connected peers, and those that the node connects to by itself.
    pub fn list(&self) -> Vec<v1::Peer> {
        let mut peers: BTreeMap<PublicKey, v1::Peer> = BTreeMap::new();
        for known in self.dialer.known() {
            let peer = peers.entry(known.node_id).or_default();
            peer.address = known.address.unwrap_or_default();
            peer.persistent = known.persistent;
        }
        for connected in self.hub.peers() {
            let peer = peers.entry(connected.node_id).or_default();
            peer.connected = true;
            peer.inbound = connected.inbound;
            peer.front = connected.front;
            peer.holds_backup = self.storage.is_held_by(&connected.node_id);
            if peer.address.is_empty() {
                peer.address = connected.address;
            }
        }
        for (node_id, peer) in &mut peers {
            peer.node_id = node_id.to_string();
            peer.channel_count = count(self.manager.list_channels_with_counterparty(node_id).len());
        }
        peers.into_values().collect()
    }
}

/// A connection to ourselves would fail like one to a peer that is away, and the caller would keep trying.
pub(crate) fn must_be_another(manager: &ChannelManager, peer: &bitcoin::secp256k1::PublicKey) -> Result<(), Error> {
    match manager.get_our_node_id() == *peer {
        true => Err(Error::misuse("node_id", "is this node's own")),
        false => Ok(()),
    }
}
