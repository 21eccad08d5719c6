//! Stores a network graph in the node's cache. It is made for each run, because LDK forgets channels after two weeks.
//!
//! It has all messages at their full size, but their signatures are false, and no chain has their channels.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow};
use bitcoin::{
    Network,
    constants::ChainHash,
    hashes::{Hash, sha256},
    secp256k1::{PublicKey, SECP256K1, SecretKey, ecdsa::Signature},
};
use holdfast_local::Deployment;
use ldk_node::lightning::{
    ln::msgs::{
        ChannelAnnouncement, ChannelUpdate, NodeAnnouncement, SocketAddress, UnsignedChannelAnnouncement,
        UnsignedChannelUpdate, UnsignedNodeAnnouncement,
    },
    routing::gossip::{ChannelUpdateInfo, NetworkGraph, NodeAlias, NodeAnnouncementInfo, NodeId, RoutingFees},
    types::features::{ChannelFeatures, NodeFeatures},
    util::{
        logger::{Logger, Record},
        ser::Writeable,
    },
};

const CAPACITY_SAT: u64 = 5_000_000;

/// A node that is several hops away.
pub fn far_node(nodes: u32) -> Option<PublicKey> {
    node(nodes.checked_sub(1)?).ok()
}

pub async fn store(deployment: &Deployment, nodes: u32, channels: u32) -> Result<()> {
    if nodes == 0 {
        return Ok(());
    }
    let peers = deployment.counterparties().iter().map(|peer| Ok(peer.node_id()));
    let ids = peers.chain((deployment.counterparties().len() as u32..nodes).map(node));
    let ids = ids.map(|id| Ok(NodeId::from_pubkey(&id?))).collect::<Result<Vec<_>>>()?;
    let mut level = encode(&ids, channels, deployment.bitcoind().height().await?)?;

    // The table's comment describes this tree.
    let (client, mut depth) = (deployment.postgres().client().await?, 0i16);
    client.batch_execute("DELETE FROM holdfast.caches; DELETE FROM holdfast.cache_chunks").await?;
    while level.len() > 1024 {
        let pieces: Vec<&[u8]> = level.chunks(1024).collect();
        let add =
            "INSERT INTO holdfast.cache_chunks SELECT 'graph', sha256(bytes), bytes FROM unnest($1::bytea[]) AS bytes
            ON CONFLICT DO NOTHING";
        client.execute(add, &[&pieces]).await?;
        (level, depth) =
            (pieces.iter().flat_map(|piece| sha256::Hash::hash(piece).to_byte_array()).collect(), depth + 1);
    }
    client
        .execute("INSERT INTO holdfast.caches (name, depth, root) VALUES ('graph', $1, $2)", &[&depth, &level])
        .await?;
    deployment.postgres().administer("CHECKPOINT").await
}

fn node(number: u32) -> Result<PublicKey> {
    Ok(SecretKey::from_slice(&sha256::Hash::hash(&number.to_be_bytes())[..])?.public_key(SECP256K1))
}

fn encode(nodes: &[NodeId], channels: u32, height: u32) -> Result<Vec<u8>> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let graph = NetworkGraph::new(Network::Regtest, &Silent);
    for number in 0..channels as usize {
        // Each node has a few channels, most of them with the first nodes.
        let one = 1 + number % (nodes.len() - 1);
        let chance = f64::from(u16::from_le_bytes(made_up::<2>(number))) / 65_536.0;
        let mut ends = [nodes[one], nodes[(chance.powi(3) * one as f64) as usize]];
        ends.sort();
        let id = u64::from(height - number as u32 % 100) << 40 | (5000 + number as u64) << 16;
        graph
            .add_channel_from_partial_announcement(
                id,
                Some(CAPACITY_SAT),
                now,
                ChannelFeatures::empty(),
                ends[0],
                ends[1],
            )
            .map_err(|error| anyhow!(error.err))?;
    }

    // LDK takes no message with a false signature, so this puts its encoding of a graph together from that of the parts.
    let (graph, chain_hash, timestamp) = (graph.read_only(), ChainHash::REGTEST, u32::try_from(now)?);
    let mut bytes = [&[1, 1][..], &chain_hash.encode(), &(graph.channels().len() as u64).encode()].concat();
    for (id, channel) in graph.channels().unordered_iter() {
        let (mut channel, salt) = (channel.clone(), bytes.len());
        let contents = UnsignedChannelAnnouncement {
            features: ChannelFeatures::empty(),
            chain_hash,
            short_channel_id: *id,
            node_id_1: channel.node_one,
            node_id_2: channel.node_two,
            bitcoin_key_1: channel.node_one,
            bitcoin_key_2: channel.node_two,
            excess_data: vec![],
        };
        channel.announcement_message = Some(ChannelAnnouncement {
            node_signature_1: signature(salt)?,
            node_signature_2: signature(salt + 1)?,
            bitcoin_signature_1: signature(salt + 2)?,
            bitcoin_signature_2: signature(salt + 3)?,
            contents,
        });
        channel.one_to_two = Some(policy(*id, 0, timestamp, salt + 4)?);
        channel.two_to_one = Some(policy(*id, 1, timestamp, salt + 5)?);
        bytes.extend((id, channel).encode());
    }
    bytes.extend((graph.nodes().len() as u64).encode());
    for (id, node) in graph.nodes().unordered_iter() {
        let (mut node, salt) = (node.clone(), bytes.len());
        let contents = UnsignedNodeAnnouncement {
            // Fifteen optional ones.
            features: NodeFeatures::from_le_bytes(vec![0xa2, 0xa2, 0x8a, 0x0a, 0, 0xa0, 0x88]),
            timestamp,
            node_id: *id,
            rgb: [0; 3],
            alias: NodeAlias([b'x'; 32]),
            // Without Tor, nobody can dial it.
            addresses: vec![SocketAddress::OnionV3 {
                ed25519_pubkey: made_up(salt),
                checksum: 0,
                version: 3,
                port: 9735,
            }],
            excess_address_data: vec![],
            excess_data: vec![],
        };
        let announcement = NodeAnnouncement { signature: signature(salt)?, contents };
        node.announcement_info = Some(NodeAnnouncementInfo::Relayed(announcement));
        bytes.extend((id, node).encode());
    }
    // No further fields.
    bytes.push(0);
    Ok(bytes)
}

fn policy(id: u64, direction: u8, timestamp: u32, salt: usize) -> Result<ChannelUpdateInfo> {
    let fees = RoutingFees { base_msat: 0, proportional_millionths: made_up::<1>(salt)[0].into() };
    let (cltv_expiry_delta, htlc_minimum_msat, htlc_maximum_msat) = (80, 1, CAPACITY_SAT * 900);
    let contents = UnsignedChannelUpdate {
        chain_hash: ChainHash::REGTEST,
        short_channel_id: id,
        timestamp,
        message_flags: 1,
        channel_flags: direction,
        cltv_expiry_delta,
        htlc_minimum_msat,
        htlc_maximum_msat,
        fee_base_msat: fees.base_msat,
        fee_proportional_millionths: fees.proportional_millionths,
        excess_data: vec![],
    };
    Ok(ChannelUpdateInfo {
        htlc_minimum_msat,
        htlc_maximum_msat,
        fees,
        last_update: timestamp,
        cltv_expiry_delta,
        enabled: true,
        last_update_message: Some(ChannelUpdate { signature: signature(salt)?, contents }),
    })
}

fn signature(salt: usize) -> Result<Signature> {
    Signature::from_compact(&made_up::<64>(salt)).context("a number beyond the curve's order")
}

/// Bytes that look random, and are the same in each run.
fn made_up<const N: usize>(salt: usize) -> [u8; N] {
    let hash = sha256::Hash::hash(&salt.to_be_bytes());
    std::array::from_fn(|place| hash[place % 32])
}

struct Silent;

impl Logger for Silent {
    fn log(&self, _: Record<'_>) {}
}
