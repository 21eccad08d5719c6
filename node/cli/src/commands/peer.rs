//! `holdfast peer`.

use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1;
use serde_json::json;

use crate::{
    cluster::{Call, Client, Cluster, pages},
    failure::Failure,
    names::NodeName,
    output::Output,
    shown::{self, fields, table},
    values::PeerAddress,
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List connected peers, and those that the node tries to reach
    List,
    /// Connect to a peer, and keep the connection
    Connect {
        /// NODE_ID@HOST:PORT
        peer: PeerAddress,
    },
    /// Disconnect a peer, and do not reconnect
    Disconnect {
        /// Node id, 66 hex digits
        node_id: NodeName,
    },
    /// Stop payments, forwards and new channels with a node. It need not be a peer
    Block(Change),
    /// Take a node off the blocklist
    Unblock(Change),
    /// List the blocked nodes
    Blocked {
        /// List every change instead, oldest first
        #[arg(long)]
        history: bool,
    },
}

#[derive(Debug, clap::Args)]
pub struct Change {
    /// Node id, 66 hex digits
    node_id: NodeName,
    /// Why, for your records
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
}

const CHANGE: [&str; 5] = ["node_id", "blocked", "change_time", "operator", "reason"];

const SHOWN: [&str; 9] =
    ["node_id", "alias", "address", "connected", "inbound", "persistent", "channel_count", "holds_backup", "front"];

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::List => {
                let peers = pages(async |page_token: String| {
                    let request = v1::ListPeersRequest { page_token, ..Default::default() };
                    let call = async |mut c: Client| c.list_peers(request.clone()).await;
                    let list = cluster.on_leader(Call::Quick(None), call).await?;
                    Ok((list.peers, list.next_page_token))
                });
                let peers = shown::all(&peers.await?);
                let text = table(&peers, &SHOWN, "no peers");
                Ok(Output::ok(json!({ "peers": peers }), text))
            }
            Self::Connect { peer: PeerAddress { node_id, address } } => {
                let request = v1::ConnectPeerRequest { node_id: node_id.0, address: address.to_string() };
                let call = async |mut c: Client| c.connect_peer(request.clone()).await;
                let connected = cluster.on_leader(Call::Patient(None), call).await.map_err(|failure| {
                    match (failure.exit, &failure.hint) {
                        (Exit::Unavailable, None) => {
                            failure.hint("check the address and the node id: a node with another id ends the handshake")
                        }
                        _ => failure,
                    }
                });
                let peer = shown::json(&connected?);
                let text = fields(&peer, &SHOWN);
                Ok(Output::ok(peer, text))
            }
            Self::Disconnect { node_id: name } => {
                let node_id = name.id(cluster).await?;
                let request = v1::DisconnectPeerRequest { node_id: node_id.clone() };
                let call = async |mut c: Client| c.disconnect_peer(request.clone()).await;
                cluster.on_leader(Call::Patient(None), call).await?;
                Ok(Output::ok(json!({ "node_id": node_id }), format!("disconnected {node_id}")))
            }
            Self::Block(Change { node_id: name, reason }) => {
                let node_id = name.id(cluster).await?;
                let request = v1::BlockNodeRequest { node_id, reason };
                let call = async |mut c: Client| c.block_node(request.clone()).await;
                Ok(changed(&cluster.on_leader(Call::Patient(None), call).await?))
            }
            Self::Unblock(Change { node_id: name, reason }) => {
                let node_id = name.id(cluster).await?;
                let request = v1::UnblockNodeRequest { node_id, reason };
                let call = async |mut c: Client| c.unblock_node(request.clone()).await;
                Ok(changed(&cluster.on_leader(Call::Patient(None), call).await?))
            }
            Self::Blocked { history } => {
                let nodes = pages(async |page_token: String| {
                    let request = v1::ListBlockedNodesRequest { page_token, history, ..Default::default() };
                    let call = async |mut c: Client| c.list_blocked_nodes(request.clone()).await;
                    let list = cluster.on_leader(Call::Quick(None), call).await?;
                    Ok((list.nodes, list.next_page_token))
                });
                let nodes = shown::all(&nodes.await?);
                let text = table(&nodes, &CHANGE, "no blocked nodes");
                Ok(Output::ok(json!({ "nodes": nodes }), text))
            }
        }
    }
}

fn changed(change: &v1::BlockedNode) -> Output {
    let json = shown::json(change);
    let text = fields(&json, &CHANGE) + if change.blocked { "" } else { "the node is no longer blocked" };
    Output::ok(json, text)
}
