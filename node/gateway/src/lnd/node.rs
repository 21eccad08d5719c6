//! The node itself, its peers, and new blocks.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_client::v1;
use lightning::util::message_signing::recover_pk;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::{
    channels::{self, is_open, is_opening},
    convert::{features, seconds, txid_bytes, unsigned},
    errors::refuse,
    graph,
    proto::{
        chainrpc,
        lnrpc::{self, peer_event::EventType},
        verrpc,
    },
};
use crate::{
    gateway::{Call, POLL},
    leader::{ask, ask_all},
    methods::Answers,
};

/// Clients choose their calls by LND's version.
const MINOR: u32 = 22;

fn lnd_version() -> String {
    format!("0.{MINOR}.0-beta")
}

pub async fn state(call: Call, _: lnrpc::GetStateRequest) -> Result<lnrpc::GetStateResponse, Status> {
    Ok(lnrpc::GetStateResponse { state: wallet_state(&call).into() })
}

pub async fn subscribe_state(call: Call, _: lnrpc::SubscribeStateRequest, answers: Answers) -> Result<(), Status> {
    let mut told = None;
    loop {
        let state = wallet_state(&call);
        if told.replace(state) != Some(state) {
            answers.send(&lnrpc::SubscribeStateResponse { state: state.into() }).await;
        }
        sleep(POLL).await;
    }
}

/// There is no wallet to unlock, and a call waits through a takeover.
fn wallet_state(call: &Call) -> lnrpc::WalletState {
    if call.gateway.access.has_node() { lnrpc::WalletState::ServerActive } else { lnrpc::WalletState::WaitingToStart }
}

/// Without the tag `signrpc`, programs that need raw signatures refuse to start.
pub async fn version(_: Call, _: verrpc::VersionRequest) -> Result<verrpc::Version, Status> {
    Ok(verrpc::Version {
        commit: concat!("holdfast-", env!("CARGO_PKG_VERSION")).into(),
        version: lnd_version(),
        app_minor: MINOR,
        app_pre_release: "beta".into(),
        build_tags: ["chainrpc", "invoicesrpc", "routerrpc", "walletrpc"].map(String::from).into(),
        ..Default::default()
    })
}

pub async fn info(call: Call, _: lnrpc::GetInfoRequest) -> Result<lnrpc::GetInfoResponse, Status> {
    let (info, channels) = tokio::try_join!(call.info(), call.channels(false))?;
    let count = |is: fn(&v1::Channel) -> bool| unsigned(channels.iter().filter(|channel| is(channel)).count());
    let network = match info.network() {
        v1::Network::Bitcoin => "mainnet",
        v1::Network::Testnet4 => "testnet4",
        v1::Network::Signet => "signet",
        v1::Network::Regtest | v1::Network::Unspecified => "regtest",
    };
    Ok(lnrpc::GetInfoResponse {
        version: format!("{} commit=holdfast-{}", lnd_version(), info.version),
        num_pending_channels: count(is_opening),
        num_active_channels: count(|channel| is_open(channel) && channel.usable),
        num_inactive_channels: count(|channel| is_open(channel) && !channel.usable),
        num_peers: unsigned(info.peer_count),
        block_height: unsigned(info.block_height),
        best_header_timestamp: seconds(info.block_time),
        synced_to_chain: info.chain_trouble.is_empty(),
        wallet_synced: info.chain_trouble.is_empty(),
        synced_to_graph: info.peer_count > 0,
        testnet: info.network() == v1::Network::Testnet4,
        chains: vec![lnrpc::Chain { chain: "bitcoin".into(), network: network.into() }],
        uris: info.addresses.iter().map(|address| format!("{}@{address}", info.node_id)).collect(),
        features: features(info.feature_bits.into_iter().map(unsigned)),
        identity_pubkey: info.node_id,
        alias: info.alias,
        color: info.color,
        block_hash: info.block_hash,
        ..Default::default()
    })
}

pub async fn sign_message(
    call: Call,
    request: lnrpc::SignMessageRequest,
) -> Result<lnrpc::SignMessageResponse, Status> {
    let lnrpc::SignMessageRequest { msg: message, single_hash } = request;
    refuse(&[("single_hash", single_hash)])?;
    let signed = call.sign_message(v1::SignMessageRequest { message, order: vec![] }).await?;
    Ok(lnrpc::SignMessageResponse { signature: signed.signature })
}

/// Any signature yields some key. So, as with LND, it is valid only if the graph has that node.
pub async fn verify_message(
    call: Call,
    request: lnrpc::VerifyMessageRequest,
) -> Result<lnrpc::VerifyMessageResponse, Status> {
    let Ok(key) = recover_pk(&request.msg, &request.signature) else { return Ok(Default::default()) };
    let valid = match graph::node(call, lnrpc::NodeInfoRequest { pub_key: key.to_string(), ..Default::default() }).await
    {
        Err(status) if status.code() == Code::NotFound => false,
        known => known.map(|_| true)?,
    };
    Ok(lnrpc::VerifyMessageResponse { valid, pubkey: key.to_string() })
}

pub async fn subscribe_peers(call: Call, _: lnrpc::PeerEventSubscription, answers: Answers) -> Result<(), Status> {
    let mut known = online(&call).await?;
    loop {
        sleep(POLL).await;
        let now = online(&call).await?;
        for pub_key in &now ^ &known {
            let kind = if now.contains(&pub_key) { EventType::PeerOnline } else { EventType::PeerOffline };
            answers.send(&lnrpc::PeerEvent { pub_key, r#type: kind.into() }).await;
        }
        known = now;
    }
}

async fn online(call: &Call) -> Result<BTreeSet<String>, Status> {
    Ok(call.polled_peers().await?.iter().filter(|peer| peer.connected).map(|peer| peer.node_id.clone()).collect())
}

pub async fn peers(call: Call, _: lnrpc::ListPeersRequest) -> Result<lnrpc::ListPeersResponse, Status> {
    let (peers, open) = tokio::try_join!(
        ask_all!(call, list_peers, peers, v1::ListPeersRequest::default()),
        channels::list(call.clone(), lnrpc::ListChannelsRequest::default()),
    )?;
    let mut totals = BTreeMap::<String, (i64, i64)>::new();
    for channel in open.channels {
        let (sent, received) = totals.entry(channel.remote_pubkey).or_default();
        *sent += channel.total_satoshis_sent;
        *received += channel.total_satoshis_received;
    }
    let peers = peers.into_iter().filter(|peer| peer.connected).map(|peer| {
        let (sat_sent, sat_recv) = totals.get(&peer.node_id).copied().unwrap_or_default();
        let v1::Peer { node_id: pub_key, address, inbound, .. } = peer;
        lnrpc::Peer { pub_key, address, inbound, sat_sent, sat_recv, ..Default::default() }
    });
    Ok(lnrpc::ListPeersResponse { peers: peers.collect() })
}

pub async fn connect(call: Call, request: lnrpc::ConnectPeerRequest) -> Result<lnrpc::ConnectPeerResponse, Status> {
    let peer = request.addr.ok_or_else(|| Status::invalid_argument("addr is missing"))?;
    let has_port = peer.host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let address = if has_port { peer.host } else { format!("{}:9735", peer.host) };
    let status = format!("connection to {}@{address} initiated", peer.pubkey);
    ask!(call.quickly(), connect_peer, v1::ConnectPeerRequest { node_id: peer.pubkey, address }).await?;
    Ok(lnrpc::ConnectPeerResponse { status })
}

pub async fn disconnect(
    call: Call,
    request: lnrpc::DisconnectPeerRequest,
) -> Result<lnrpc::DisconnectPeerResponse, Status> {
    ask!(call.quickly(), disconnect_peer, v1::DisconnectPeerRequest { node_id: request.pub_key }).await?;
    Ok(lnrpc::DisconnectPeerResponse { status: "disconnect initiated".into() })
}

/// Sends the newest block, and then each new tip.
pub async fn blocks(call: Call, request: chainrpc::BlockEpoch, answers: Answers) -> Result<(), Status> {
    let mut told = request.hash;
    loop {
        let info = call.polled_info().await?;
        let hash = txid_bytes(&info.block_hash);
        if hash != told {
            told.clone_from(&hash);
            answers.send(&chainrpc::BlockEpoch { hash, height: unsigned(info.block_height) }).await;
        }
        sleep(POLL).await;
    }
}

pub async fn best_block(
    call: Call,
    _: chainrpc::GetBestBlockRequest,
) -> Result<chainrpc::GetBestBlockResponse, Status> {
    let info = call.info().await?;
    Ok(chainrpc::GetBestBlockResponse { block_hash: txid_bytes(&info.block_hash), block_height: info.block_height })
}
