//! Lists the network graph for operators, in pages.

use std::collections::BTreeSet;

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::{
    error::Error,
    node::{count, signed, timestamp, v1},
};
use holdfast_requests::calls::parse;
use lightning::routing::gossip::{
    ChannelInfo, ChannelUpdateInfo, NodeAnnouncementInfo, NodeId, NodeInfo, ReadOnlyNetworkGraph,
};

use super::scid;
use crate::Graph;

/// The default and the largest number of entries on a page. An answer must stay below gRPC's limit of 4 MB.
const PAGE: usize = 100;
const LARGEST_PAGE: usize = 1000;
/// How many addresses of a node are used. An announcement has room for thousands, and the dialer tries each for
/// seconds.
const MAX_ADDRESSES: usize = 8;
const MAX_FEATURES: usize = 64;

/// Where a page ends. Nodes come first, by id; then channels, by short channel id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cursor {
    Start,
    Node(NodeId),
    Channel(u64),
}

/// One page of the graph, or of one node and its channels.
pub fn describe(
    graph: &ReadOnlyNetworkGraph<'_>,
    request: &v1::DescribeGraphRequest,
) -> Result<v1::DescribeGraphResponse, Error> {
    let only = match request.node_id.as_str() {
        "" => None,
        text => Some(NodeId::from_pubkey(&parse::node_id(text)?)),
    };
    if let Some(id) = only.filter(|id| graph.node(id).is_none()) {
        return Err(Error::NotFound(format!("the graph has no node {id}")));
    }
    if !request.short_channel_id.is_empty() {
        return one_channel(graph, &request.short_channel_id);
    }
    if !request.node_ids.is_empty() {
        return some_nodes(graph, &request.node_ids);
    }
    let after = Cursor::parse(&request.page_token)?;
    let room = match usize::try_from(request.page_size) {
        Ok(0) => PAGE,
        Ok(size) => size.min(LARGEST_PAGE),
        Err(_) => return Err(Error::misuse("page_size", "must not be negative")),
    };

    let all = || graph.nodes().unordered_keys();
    let node_ids = match (after, only.as_ref()) {
        (Cursor::Start, Some(only)) => vec![only],
        (Cursor::Start, None) => smallest(all(), room + 1),
        (Cursor::Node(last), None) => smallest(all().filter(|id| **id > last), room + 1),
        _ => Vec::new(),
    };
    let from = match after {
        Cursor::Channel(last) => Some(last),
        _ => None,
    };
    let later = |scid: &u64| from.is_none_or(|last| *scid > last);
    // One more than fits, to know whether there is a next page.
    let left = (room + 1).saturating_sub(node_ids.len());
    let scids = match only.and_then(|id| graph.node(&id)) {
        Some(node) => smallest(node.channels.iter().copied().filter(later), left),
        None if left == 0 => Vec::new(),
        None => smallest(graph.channels().unordered_keys().copied().filter(later), left),
    };

    let more = node_ids.len() + scids.len() > room;
    let nodes: Vec<_> = node_ids.into_iter().take(room).copied().collect();
    let channels: Vec<_> = scids.into_iter().take(room - nodes.len()).collect();
    let last = match (channels.last(), nodes.last()) {
        (Some(scid), _) => Cursor::Channel(*scid),
        (None, Some(id)) => Cursor::Node(*id),
        (None, None) => Cursor::Start,
    };
    Ok(v1::DescribeGraphResponse {
        nodes: nodes.iter().filter_map(|id| Some(node(id, graph.node(id)?))).collect(),
        channels: channels.iter().filter_map(|scid| Some(channel(*scid, graph.channel(*scid)?))).collect(),
        next_page_token: if more { last.to_string() } else { String::new() },
        node_count: count(graph.nodes().len()),
        channel_count: count(graph.channels().len()),
        totals: request.include_totals.then(|| totals(graph)),
    })
}

fn totals(graph: &ReadOnlyNetworkGraph<'_>) -> v1::GraphTotals {
    let mut sizes: Vec<_> = graph.channels().unordered_iter().filter_map(|(_, it)| it.capacity_sats).collect();
    sizes.sort_unstable();
    let size = |found: Option<&u64>| signed(found.copied().unwrap_or(0));
    let degrees = graph.nodes().unordered_iter().map(|(_, node)| node.channels.len());
    v1::GraphTotals {
        capacity_sat: signed(sizes.iter().copied().fold(0, u64::saturating_add)),
        min_capacity_sat: size(sizes.first()),
        median_capacity_sat: size(sizes.get(sizes.len() / 2)),
        max_capacity_sat: size(sizes.last()),
        max_channel_count: count(degrees.max().unwrap_or(0)),
    }
}

fn one_channel(graph: &ReadOnlyNetworkGraph<'_>, id: &str) -> Result<v1::DescribeGraphResponse, Error> {
    let scid = scid::parse(id).ok_or_else(|| Error::misuse("short_channel_id", "must be BLOCKxTXxOUT"))?;
    let info = graph.channel(scid).ok_or_else(|| Error::NotFound(format!("the graph has no channel {id}")))?;
    Ok(v1::DescribeGraphResponse {
        channels: vec![channel(scid, info)],
        node_count: count(graph.nodes().len()),
        channel_count: count(graph.channels().len()),
        ..Default::default()
    })
}

fn some_nodes(graph: &ReadOnlyNetworkGraph<'_>, ids: &[String]) -> Result<v1::DescribeGraphResponse, Error> {
    if ids.len() > LARGEST_PAGE {
        return Err(Error::misuse("node_ids", format!("must be at most {LARGEST_PAGE} entries, is {}", ids.len())));
    }
    let ids = ids.iter().map(|id| Ok(NodeId::from_pubkey(&parse::node_id(id)?)));
    let ids = ids.collect::<Result<BTreeSet<_>, Error>>()?;
    Ok(v1::DescribeGraphResponse {
        nodes: ids.iter().filter_map(|id| Some(node(id, graph.node(id)?))).collect(),
        node_count: count(graph.nodes().len()),
        channel_count: count(graph.channels().len()),
        ..Default::default()
    })
}

/// Whether the node has a public channel.
pub fn knows(graph: &ReadOnlyNetworkGraph<'_>, node: &PublicKey) -> bool {
    graph.node(&NodeId::from_pubkey(node)).is_some_and(|node| !node.channels.is_empty())
}

/// Whether a public channel can take the amount to `peer` from somebody else than `us`.
pub(crate) fn leads_to(graph: &ReadOnlyNetworkGraph<'_>, peer: NodeId, us: NodeId, amount_msat: u64) -> bool {
    let channels = graph.node(&peer).into_iter().flat_map(|node| &node.channels);
    channels.filter_map(|id| graph.channel(*id)).any(|it| {
        let (from, policy) =
            if it.node_one == peer { (it.node_two, &it.two_to_one) } else { (it.node_one, &it.one_to_two) };
        from != us && policy.as_ref().is_some_and(|policy| policy.enabled && policy.htlc_maximum_msat >= amount_msat)
    })
}

fn node(id: &NodeId, info: &NodeInfo) -> v1::GraphNode {
    let announced = info.announcement_info.as_ref();
    v1::GraphNode {
        node_id: id.to_string(),
        // Its `Display` removes characters that could trick a terminal.
        alias: announced.map(|node| node.alias().to_string()).unwrap_or_default(),
        color: announced.map(|node| format!("#{}", hex::encode(node.rgb()))).unwrap_or_default(),
        addresses: announced.map(addresses).unwrap_or_default(),
        channel_count: count(info.channels.len()),
        feature_bits: announced.map(feature_bits).unwrap_or_default(),
        update_time: announced.map(|node| timestamp(u64::from(node.last_update()) * 1000)),
    }
}

/// The addresses that a node announces.
pub fn addresses_of(graph: &Graph, node_id: &PublicKey) -> Vec<String> {
    let graph = graph.read_only();
    let node = graph.nodes().get(&NodeId::from_pubkey(node_id));
    node.and_then(|node| node.announcement_info.as_ref()).map(addresses).unwrap_or_default()
}

fn addresses(node: &NodeAnnouncementInfo) -> Vec<String> {
    node.addresses().iter().take(MAX_ADDRESSES).map(ToString::to_string).collect()
}

fn feature_bits(node: &NodeAnnouncementInfo) -> Vec<i32> {
    let bytes = (0..).zip(node.features().le_flags()).filter(|(_, byte)| **byte != 0);
    let bits = |(at, byte): (i32, &u8)| {
        let byte = *byte;
        (0..8).filter(move |bit: &i32| (byte >> *bit) & 1 == 1).map(move |bit| 8 * at + bit)
    };
    bytes.flat_map(bits).take(MAX_FEATURES).collect()
}

fn channel(scid: u64, info: &ChannelInfo) -> v1::GraphChannel {
    v1::GraphChannel {
        short_channel_id: scid::format(scid),
        node_1: info.node_one.to_string(),
        node_2: info.node_two.to_string(),
        capacity_sat: info.capacity_sats.map(signed),
        policy_1: info.one_to_two.as_ref().map(policy),
        policy_2: info.two_to_one.as_ref().map(policy),
    }
}

fn policy(update: &ChannelUpdateInfo) -> v1::GraphPolicy {
    v1::GraphPolicy {
        enabled: update.enabled,
        base_fee_msat: count(update.fees.base_msat),
        fee_ppm: count(update.fees.proportional_millionths),
        cltv_delta: update.cltv_expiry_delta.into(),
        min_htlc_msat: signed(update.htlc_minimum_msat),
        max_htlc_msat: signed(update.htlc_maximum_msat),
        update_time: Some(timestamp(u64::from(update.last_update) * 1000)),
    }
}

/// The `room` smallest items in order, without sorting the others.
fn smallest<T: Ord>(all: impl Iterator<Item = T>, room: usize) -> Vec<T> {
    let mut all: Vec<T> = all.collect();
    if room < all.len() {
        all.select_nth_unstable(room);
        all.truncate(room);
    }
    all.sort_unstable();
    all
}

impl Cursor {
    fn parse(text: &str) -> Result<Self, Error> {
        let bad = || Error::misuse("page_token", "must be the next_page_token of an answer");
        match text.split_once(':') {
            None if text.is_empty() => Ok(Self::Start),
            // An id from rapid gossip sync may not be a valid key.
            Some(("node", id)) => {
                let mut bytes = [0; 33];
                hex::decode_to_slice(id, &mut bytes).map_err(|_| bad())?;
                NodeId::from_slice(&bytes).map(Self::Node).map_err(|_| bad())
            }
            Some(("channel", id)) => scid::parse(id).map(Self::Channel).ok_or_else(bad),
            _ => Err(bad()),
        }
    }
}

impl std::fmt::Display for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Start => Ok(()),
            Self::Node(id) => write!(f, "node:{id}"),
            Self::Channel(scid) => write!(f, "channel:{}", scid::format(*scid)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bitcoin::{
        Network,
        secp256k1::{Secp256k1, SecretKey},
    };
    use holdfast_requests::clock::unix_now;
    use lightning::{
        ln::msgs::{SocketAddress, UnsignedChannelUpdate, UnsignedNodeAnnouncement},
        routing::gossip::{NetworkGraph, NodeAlias},
        types::features::{ChannelFeatures, NodeFeatures},
    };

    use super::*;
    use crate::logger::TracingLogger;

    fn key(number: u8) -> PublicKey {
        SecretKey::from_slice(&[number; 32]).unwrap().public_key(&Secp256k1::new())
    }

    /// A ring of `nodes` nodes; channel n leads from node n to the next.
    fn ring(nodes: u8) -> Graph {
        let graph: Graph = NetworkGraph::new(Network::Regtest, Arc::new(TracingLogger));
        let now = unix_now();
        for n in 1..=nodes {
            let (a, b) = (NodeId::from_pubkey(&key(n)), NodeId::from_pubkey(&key(n % nodes + 1)));
            let (one, two) = if a < b { (a, b) } else { (b, a) };
            let scid = u64::from(n) << 40 | 1 << 16;
            graph
                .add_channel_from_partial_announcement(scid, Some(1000), now, ChannelFeatures::empty(), one, two)
                .unwrap();
            let update = UnsignedChannelUpdate {
                chain_hash: graph.get_chain_hash(),
                short_channel_id: scid,
                timestamp: now as u32,
                message_flags: 1,
                channel_flags: 0,
                cltv_expiry_delta: 40,
                htlc_minimum_msat: 1,
                htlc_maximum_msat: 900_000,
                fee_base_msat: 1000,
                fee_proportional_millionths: 10,
                excess_data: Vec::new(),
            };
            graph.update_channel_unsigned(&update).unwrap();
        }
        graph
    }

    #[test]
    fn few_of_a_thousand_announced_addresses_are_used() {
        let graph = ring(3);
        let address = |n: u16| SocketAddress::TcpIpV4 { addr: [10, 0, (n >> 8) as u8, n as u8], port: 9735 };
        let announcement = UnsignedNodeAnnouncement {
            features: NodeFeatures::empty(),
            timestamp: unix_now() as u32,
            node_id: NodeId::from_pubkey(&key(1)),
            rgb: [0; 3],
            alias: NodeAlias([0; 32]),
            addresses: (0..1000).map(address).collect(),
            excess_address_data: Vec::new(),
            excess_data: Vec::new(),
        };
        graph.update_node_from_unsigned_announcement(&announcement).unwrap();
        let found = addresses_of(&graph, &key(1));
        assert_eq!((found.len(), found[0].as_str()), (MAX_ADDRESSES, "10.0.0.0:9735"));
        assert!(addresses_of(&graph, &key(2)).is_empty());
    }

    fn ask(
        graph: &Graph,
        node_id: String,
        page_size: i32,
        page_token: &str,
    ) -> Result<v1::DescribeGraphResponse, Error> {
        describe(
            &graph.read_only(),
            &v1::DescribeGraphRequest { node_id, page_size, page_token: page_token.into(), ..Default::default() },
        )
    }

    #[test]
    fn one_request_finds_several_nodes_and_skips_unknown_ones() {
        let graph = ring(9);
        let ids = |numbers: &[u8]| Vec::from_iter(numbers.iter().map(|number| key(*number).to_string()));
        let among =
            |node_ids| describe(&graph.read_only(), &v1::DescribeGraphRequest { node_ids, ..Default::default() });
        let mut known = ids(&[2, 7]);
        known.sort();
        let one_by_one = known.into_iter().flat_map(|id| ask(&graph, id, 1, "").unwrap().nodes);
        assert_eq!(among(ids(&[7, 10, 2, 7])).unwrap().nodes, Vec::from_iter(one_by_one));
        assert!(among(vec!["x".into()]).is_err() && among(vec![key(1).to_string(); LARGEST_PAGE + 1]).is_err());
    }

    #[test]
    fn pages_of_any_size_add_up_to_the_whole_graph() {
        let graph = ring(9);
        for limit in 1..=20 {
            let (mut nodes, mut channels, mut after, mut pages) = (Vec::new(), Vec::new(), String::new(), 0);
            loop {
                let page = ask(&graph, String::new(), limit, &after).unwrap();
                assert!(page.nodes.len() + page.channels.len() <= limit as usize);
                assert_eq!((page.node_count, page.channel_count), (9, 9));
                nodes.extend(page.nodes.into_iter().map(|node| node.node_id));
                channels.extend(page.channels.into_iter().map(|channel| channel.short_channel_id));
                after = page.next_page_token;
                pages += 1;
                if after.is_empty() {
                    break;
                }
            }
            assert_eq!(pages, 18_usize.div_ceil(limit as usize), "limit {limit}");
            assert!(nodes.is_sorted());
            assert_eq!(nodes.iter().collect::<BTreeSet<_>>().len(), 9);
            assert_eq!(channels, (1..=9).map(|n| format!("{n}x1x0")).collect::<Vec<_>>());
        }
    }

    #[test]
    fn the_totals_cover_the_whole_graph() {
        let totals = totals(&ring(9).read_only());
        assert_eq!((totals.capacity_sat, totals.median_capacity_sat, totals.max_channel_count), (9000, 1000, 2));
    }

    #[test]
    fn one_node_is_shown_with_its_channels_and_their_policies() {
        let graph = ring(9);
        let page = ask(&graph, key(4).to_string(), 0, "").unwrap();
        assert_eq!(page.nodes.len(), 1);
        assert_eq!((page.nodes[0].node_id.as_str(), page.nodes[0].channel_count), (key(4).to_string().as_str(), 2));
        let scids: Vec<_> = page.channels.iter().map(|channel| channel.short_channel_id.as_str()).collect();
        assert_eq!(scids, ["3x1x0", "4x1x0"]);
        let policy = page.channels[0].policy_1.unwrap();
        assert!(policy.enabled && page.channels[0].policy_2.is_none());
        assert_eq!((policy.base_fee_msat, policy.fee_ppm, policy.cltv_delta), (1000, 10, 40));
        assert_eq!((page.channels[0].capacity_sat, policy.max_htlc_msat), (Some(1000), 900_000));
        assert!(page.next_page_token.is_empty());
        // The filter applies to later pages as well.
        let first = ask(&graph, key(4).to_string(), 2, "").unwrap();
        let second = ask(&graph, key(4).to_string(), 2, &first.next_page_token).unwrap();
        assert_eq!((second.channels[0].short_channel_id.as_str(), second.next_page_token.as_str()), ("4x1x0", ""));
    }

    /// A rapid gossip sync server may name nodes whose ids are not keys.
    #[test]
    fn paging_continues_after_a_node_whose_id_is_not_a_key() {
        let graph = ring(3);
        let made_up = [[5; 33], [6; 33]].map(|bytes| NodeId::from_slice(&bytes).unwrap());
        let now = unix_now();
        let [one, two] = made_up;
        graph.add_channel_from_partial_announcement(1, None, now, ChannelFeatures::empty(), one, two).unwrap();
        let first = ask(&graph, String::new(), 4, "").unwrap();
        assert_eq!(first.nodes[3].node_id, "05".repeat(33));
        let second = ask(&graph, String::new(), 4, &first.next_page_token).unwrap();
        assert_eq!(second.nodes[0].node_id, "06".repeat(33));
    }

    #[test]
    fn a_wrong_node_or_cursor_is_refused_by_name() {
        let graph = ring(3);
        let named = |refused: Result<v1::DescribeGraphResponse, Error>| match refused {
            Err(Error::Misuse { field, .. }) => field,
            other => panic!("{other:?}"),
        };
        assert_eq!(named(ask(&graph, "02ab".into(), 0, "")), "node_id");
        assert_eq!(named(ask(&graph, String::new(), -1, "")), "page_size");
        assert!(matches!(ask(&graph, key(77).to_string(), 0, ""), Err(Error::NotFound(_))));
        for after in ["x", "node:02", "channel:1x1", "channel:99999999x1x1", "channel:1x1x70000", "channel:-1x1x1"] {
            assert_eq!(named(ask(&graph, String::new(), 0, after)), "page_token", "{after}");
        }
    }
}
