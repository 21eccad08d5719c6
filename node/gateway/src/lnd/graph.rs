//! The public network.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use holdfast_client::v1;
use holdfast_proto::scid;
use prost::Message;
use tokio::{sync::Mutex, time::Instant};
use tonic::{Code, Status};

use super::{
    convert::{chan_id, features, seconds, unsigned},
    errors::refuse,
    proto::lnrpc,
};
use crate::{
    gateway::Call,
    leader::{ask, ask_all},
    methods::Answers,
};

/// The last reading of the graph, which all clients share. Their number then does not matter to the leader.
static SHARED: Mutex<Option<Arc<Reading>>> = Mutex::const_new(None);
/// A reading is kept this many times as long as it took, up to [`OLDEST`].
const KEPT: u32 = 5;
const OLDEST: Duration = Duration::from_secs(60);

pub async fn describe(call: Call, request: lnrpc::ChannelGraphRequest, answers: Answers) -> Result<(), Status> {
    refuse(&[("include_auth_proof", request.include_auth_proof)])?;
    let us = hex::encode(call.gateway.node.node_id().await?);
    // In a task, or a client that hangs up would leave nothing for the next one.
    let reading = tokio::spawn(Reading::shared(call.for_all(), us.clone())).await;
    let reading = reading.map_err(|error| Status::internal(error.to_string()))??;
    let (mut announced, mut ends, mut edges) = (reading.ours.clone(), BTreeSet::from([us.clone()]), Vec::new());
    for own in call.channels(false).await? {
        let public = announced.remove(&own.short_channel_id);
        if public.is_some() || request.include_unannounced && !own.short_channel_id.is_empty() {
            ends.insert(own.counterparty.clone());
            edges.push(own_edge(own, public, &us));
        }
    }
    edges.extend(announced.into_values().map(edge));
    let unlisted = ends.into_iter().filter(|id| !reading.nodes.contains(id));
    let nodes = unlisted.map(|node_id| vertex(v1::GraphNode { node_id, ..Default::default() })).collect();
    let own = lnrpc::ChannelGraph { nodes, edges }.encode_to_vec();
    let whole: Vec<&[u8]> = reading.pages.iter().chain([&own]).map(Vec::as_slice).collect();
    answers.send_encoded(whole.concat().into()).await;
    Ok(())
}

struct Reading {
    /// Without our channels. They are encoded, because a message is many times larger. Protobuf joins their lists.
    pages: Vec<Vec<u8>>,
    nodes: HashSet<String>,
    /// By short channel id.
    ours: BTreeMap<String, v1::GraphChannel>,
    expires: Instant,
}

impl Reading {
    async fn shared(call: Call, us: String) -> Result<Arc<Self>, Status> {
        let mut shared = SHARED.lock().await;
        let kept = shared.take().filter(|reading| Instant::now() < reading.expires);
        let reading = match kept {
            Some(reading) => reading,
            None => Arc::new(Self::read(&call, &us).await?),
        };
        Ok(shared.insert(reading).clone())
    }

    async fn read(call: &Call, us: &str) -> Result<Self, Status> {
        let (began, mut pages, mut nodes, mut ours) = (Instant::now(), Vec::new(), HashSet::new(), BTreeMap::new());
        let mut request = v1::DescribeGraphRequest { page_size: 1000, ..Default::default() };
        let queue = call.gateway.pace.bulk.new_queue();
        loop {
            let read_page = async {
                let mut page = ask!(call, describe_graph, request.clone()).await?;
                nodes.extend(page.nodes.iter().map(|node| node.node_id.clone()));
                let own = page.channels.extract_if(.., |it| it.node_1 == us || it.node_2 == us);
                ours.extend(own.map(|it| (it.short_channel_id.clone(), it)));
                let edges = page.channels.into_iter().map(edge).collect();
                let nodes = page.nodes.into_iter().map(vertex).collect();
                pages.push(lnrpc::ChannelGraph { nodes, edges }.encode_to_vec());
                Ok::<_, Status>(page.next_page_token)
            };
            request.page_token = queue.run(read_page).await?;
            if request.page_token.is_empty() {
                // A single page costs no more than other calls.
                let kept = if pages.len() == 1 { Duration::ZERO } else { OLDEST.min(began.elapsed() * KEPT) };
                return Ok(Self { pages, nodes, ours, expires: Instant::now() + kept });
            }
        }
    }
}

pub async fn network(call: Call, _: lnrpc::NetworkInfoRequest) -> Result<lnrpc::NetworkInfo, Status> {
    let request = v1::DescribeGraphRequest { page_size: 1, include_totals: true, ..Default::default() };
    let graph = ask!(call, describe_graph, request).await?;
    let totals = graph.totals.unwrap_or_default();
    Ok(lnrpc::NetworkInfo {
        num_nodes: unsigned(graph.node_count),
        num_channels: unsigned(graph.channel_count),
        avg_out_degree: 2.0 * f64::from(graph.channel_count) / f64::from(graph.node_count.max(1)),
        max_out_degree: unsigned(totals.max_channel_count),
        total_network_capacity: totals.capacity_sat,
        avg_channel_size: totals.capacity_sat as f64 / f64::from(graph.channel_count.max(1)),
        min_channel_size: totals.min_capacity_sat,
        max_channel_size: totals.max_capacity_sat,
        median_channel_size_sat: totals.median_capacity_sat,
        ..Default::default()
    })
}

pub async fn node(call: Call, request: lnrpc::NodeInfoRequest) -> Result<lnrpc::NodeInfo, Status> {
    let node_id = request.pub_key.to_ascii_lowercase();
    if node_id.is_empty() {
        return Err(Status::invalid_argument("pub_key is missing"));
    }
    let mut asked = v1::DescribeGraphRequest { page_size: 1000, node_id: node_id.clone(), ..Default::default() };
    let (mut node, mut channels) = (None, Vec::new());
    loop {
        let page = match ask!(call, describe_graph, asked.clone()).await {
            Err(status) if status.code() == Code::NotFound => break,
            page => page?,
        };
        node = node.or(page.nodes.into_iter().next());
        channels.extend(page.channels.into_iter().map(edge));
        if page.next_page_token.is_empty() {
            break;
        }
        asked.page_token = page.next_page_token;
    }
    let node = match node {
        Some(node) => node,
        None => unannounced(&call, node_id).await?.ok_or_else(|| Status::not_found("unable to find node"))?,
    };
    Ok(lnrpc::NodeInfo {
        node: Some(vertex(node)),
        num_channels: unsigned(channels.len()),
        total_capacity: channels.iter().map(|channel| channel.capacity).sum(),
        channels: if request.include_channels { channels } else { vec![] },
    })
}

/// Returns the aliases of those of these nodes that have announced one, by node id.
pub async fn aliases(call: &Call, mut node_ids: BTreeSet<String>) -> Result<HashMap<String, String>, Status> {
    // One list has most of them. It lacks former peers, and absent ones without an address.
    let peers: Vec<v1::Peer> = ask_all!(call, list_peers, peers, v1::ListPeersRequest::default()).await?;
    let wanted = peers.into_iter().filter(|peer| node_ids.remove(&peer.node_id));
    let mut aliases: HashMap<_, _> = wanted.map(|peer| (peer.node_id, peer.alias)).collect();
    for some in Vec::from_iter(node_ids).chunks(1000) {
        let request = v1::DescribeGraphRequest { node_ids: some.to_vec(), ..Default::default() };
        let nodes = ask!(call, describe_graph, request).await?.nodes;
        aliases.extend(nodes.into_iter().map(|node| (node.node_id, node.alias)));
    }
    aliases.retain(|_, alias| !alias.is_empty());
    Ok(aliases)
}

fn vertex(node: v1::GraphNode) -> lnrpc::LightningNode {
    let addresses = node.addresses.into_iter().map(|addr| lnrpc::NodeAddress { network: "tcp".into(), addr });
    lnrpc::LightningNode {
        last_update: unsigned(seconds(node.update_time)),
        pub_key: node.node_id,
        alias: node.alias,
        addresses: addresses.collect(),
        color: if node.color.is_empty() { "#000000".into() } else { node.color },
        features: features(node.feature_bits.into_iter().map(i32::unsigned_abs)),
    }
}

/// LND's graph also has the node itself, and the peers of its private channels.
async fn unannounced(call: &Call, node_id: String) -> Result<Option<v1::GraphNode>, Status> {
    let v1::GetInfoResponse { node_id: ours, alias, color, addresses, feature_bits, .. } = call.info().await?;
    if node_id == ours {
        return Ok(Some(v1::GraphNode { node_id, alias, color, addresses, feature_bits, ..Default::default() }));
    }
    let is_peer = call.channels(false).await?.iter().any(|channel| channel.counterparty == node_id);
    Ok(is_peer.then(|| v1::GraphNode { node_id, ..Default::default() }))
}

pub async fn channel(call: Call, request: lnrpc::ChanInfoRequest) -> Result<lnrpc::ChannelEdge, Status> {
    let wanted = scid::format(request.chan_id);
    let is_it = |it: &v1::Channel| {
        it.short_channel_id == wanted || request.chan_id == 0 && it.funding_outpoint == request.chan_point
    };
    let ours = call.channels(false).await?.into_iter().find(is_it).filter(|it| !it.short_channel_id.is_empty());
    let short_channel_id = ours.as_ref().map_or(wanted, |channel| channel.short_channel_id.clone());
    let public =
        match ask!(call, describe_graph, v1::DescribeGraphRequest { short_channel_id, ..Default::default() }).await {
            Err(status) if status.code() == Code::NotFound => None,
            graph => graph?.channels.pop(),
        };
    let Some(ours) = ours else { return public.map(edge).ok_or_else(|| Status::not_found("edge not found")) };
    Ok(own_edge(ours, public, &hex::encode(call.gateway.node.node_id().await?)))
}

fn own_edge(ours: v1::Channel, public: Option<v1::GraphChannel>, node_id: &str) -> lnrpc::ChannelEdge {
    let mut public = public.unwrap_or_else(|| private(&ours, node_id.to_owned()));
    // The peer sends its policy to us directly, also for a channel that gossip lacks.
    let remote = if public.node_1 == node_id { &mut public.policy_2 } else { &mut public.policy_1 };
    *remote = remote.or(ours.remote_policy);
    let announced = if public.node_1 == node_id { &mut public.policy_1 } else { &mut public.policy_2 };
    // Fee managers send back what they read here, so it must not lag. A short absence of the peer disables nothing.
    let own = super::policy::own(&ours);
    let enabled = own.enabled && (ours.usable || announced.is_some_and(|it| it.enabled));
    *announced = Some(v1::GraphPolicy { enabled, update_time: announced.and_then(|it| it.update_time), ..own });
    lnrpc::ChannelEdge { chan_point: ours.funding_outpoint, capacity: ours.capacity_sat, ..edge(public) }
}

/// A channel of ours that is not in the graph, with our policy.
fn private(channel: &v1::Channel, node_id: String) -> v1::GraphChannel {
    let policy = v1::GraphPolicy { enabled: channel.usable && !channel.disabled, ..super::policy::own(channel) };
    let mut ends = [(node_id, Some(policy)), (channel.counterparty.clone(), None)];
    ends.sort_by(|a, b| a.0.cmp(&b.0));
    let [(node_1, policy_1), (node_2, policy_2)] = ends;
    v1::GraphChannel {
        short_channel_id: channel.short_channel_id.clone(),
        node_1,
        node_2,
        policy_1,
        policy_2,
        capacity_sat: None,
    }
}

fn edge(channel: v1::GraphChannel) -> lnrpc::ChannelEdge {
    let [node1_policy, node2_policy] = [channel.policy_1, channel.policy_2].map(|policy| {
        policy.map(|policy| lnrpc::RoutingPolicy {
            time_lock_delta: unsigned(policy.cltv_delta),
            min_htlc: policy.min_htlc_msat,
            fee_base_msat: policy.base_fee_msat.into(),
            fee_rate_milli_msat: policy.fee_ppm.into(),
            disabled: !policy.enabled,
            max_htlc_msat: unsigned(policy.max_htlc_msat),
            last_update: unsigned(seconds(policy.update_time)),
            ..Default::default()
        })
    });
    let channel_id = chan_id(&channel.short_channel_id);
    lnrpc::ChannelEdge {
        channel_id,
        // The graph does not keep the funding transaction's id, and clients fail without the form of one.
        chan_point: format!("{}:{}", "0".repeat(64), channel_id & 0xffff),
        last_update: [&node1_policy, &node2_policy]
            .into_iter()
            .flatten()
            .map(|policy| policy.last_update)
            .max()
            .unwrap_or(0),
        node1_pub: channel.node_1,
        node2_pub: channel.node_2,
        capacity: channel.capacity_sat.unwrap_or(0),
        node1_policy,
        node2_policy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_channel_has_the_peers_policy_from_gossip_or_else_from_the_peer() {
        let policy = |fee_ppm| Some(v1::GraphPolicy { fee_ppm, ..Default::default() });
        let ours = v1::Channel { counterparty: "b".into(), fee_ppm: 1, remote_policy: policy(2), ..Default::default() };
        let public = |policy_2| Some(v1::GraphChannel { policy_2, ..private(&ours, "a".into()) });
        for (us, gossip, rates) in
            [("a", None, [1, 2]), ("c", None, [2, 1]), ("a", public(None), [1, 2]), ("a", public(policy(3)), [1, 3])]
        {
            let edge = own_edge(ours.clone(), gossip, us);
            assert_eq!([edge.node1_policy, edge.node2_policy].map(|it| it.unwrap().fee_rate_milli_msat), rates);
        }
    }
}
