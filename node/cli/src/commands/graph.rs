//! `holdfast graph`.

use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1;
use serde_json::Value;

use crate::{
    cluster::{Call, Client, Cluster},
    commands::more,
    failure::Failure,
    names::NodeName,
    output::Output,
    shown::{self, fields, table},
    values::Amount,
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show the public network as the node knows it: nodes by id, then channels
    Show {
        /// Only this node and its channels
        #[arg(long, value_name = "NODE_ID")]
        node: Option<NodeName>,
        /// Number of nodes and channels per page
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(i32).range(1..=1000))]
        limit: i32,
        /// Continue where the previous page ended
        #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
        page_token: String,
        /// Show all pages
        #[arg(long, conflicts_with = "page_token")]
        all: bool,
    },
    /// Find the route that a payment would take now, without sending anything
    Route {
        /// Node id of the payee, 66 hex digits
        node_id: NodeName,
        /// Amount that the payee receives, such as 2500sat
        amount: Amount,
        /// Limit for the total routing fee [default: no limit]
        #[arg(long, value_name = "AMOUNT")]
        max_fee: Option<Amount>,
        /// Limit for the number of hops of each part
        #[arg(long, value_name = "HOPS", default_value_t = 19, value_parser = clap::value_parser!(i32).range(1..=19))]
        max_hops: i32,
        /// Limit for the time that money may be locked, in blocks
        #[arg(long, value_name = "BLOCKS", default_value_t = 2016, value_parser = clap::value_parser!(i32).range(42..=2016))]
        max_cltv_delta: i32,
        /// Limit for the number of parts that the amount is split into
        #[arg(long, value_name = "PARTS", default_value_t = 32, value_parser = clap::value_parser!(i32).range(1..=32))]
        max_parts: i32,
    },
}

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::Show { node, limit, page_token, all } => {
                let node_id = match node {
                    Some(name) => name.id(cluster).await?,
                    None => String::new(),
                };
                let mut request =
                    v1::DescribeGraphRequest { node_id, page_size: limit, page_token, ..Default::default() };
                let mut graph = v1::DescribeGraphResponse::default();
                loop {
                    let call = async |mut c: Client| c.describe_graph(request.clone()).await;
                    let page = cluster.on_leader(Call::Patient(None), call).await?;
                    graph.nodes.extend(page.nodes);
                    graph.channels.extend(page.channels);
                    (graph.node_count, graph.channel_count) = (page.node_count, page.channel_count);
                    graph.next_page_token = page.next_page_token;
                    if !all || graph.next_page_token.is_empty() {
                        break;
                    }
                    request.page_token.clone_from(&graph.next_page_token);
                }
                let json = shown::json(&graph);
                let text = graph_text(&json) + &more(&graph.next_page_token);
                Ok(Output::ok(json, text))
            }
            Self::Route { node_id, amount, max_fee, max_hops, max_cltv_delta, max_parts } => {
                let request = v1::FindRouteRequest {
                    node_id: node_id.id(cluster).await?,
                    amount_msat: amount.msat,
                    max_fee_msat: max_fee.map(|fee| fee.msat),
                    max_hops: Some(max_hops),
                    max_cltv_delta: Some(max_cltv_delta),
                    max_parts: Some(max_parts),
                    invoice: String::new(),
                };
                find_route(cluster, request).await
            }
        }
    }
}

pub async fn find_route(cluster: &Cluster, request: v1::FindRouteRequest) -> Result<Output, Failure> {
    let call = async |mut c: Client| c.find_route(request.clone()).await;
    let found = cluster.on_leader(Call::Patient(None), call).await?;
    let json = shown::json(&found);
    let text = route_text(&json);
    Ok(Output { json, text, exit: if found.found { Exit::Ok } else { Exit::PaymentFailed } })
}

fn graph_text(graph: &Value) -> String {
    let array = |name: &str| graph[name].as_array().cloned().unwrap_or_default();
    let mut parts = Vec::new();
    if !array("nodes").is_empty() {
        parts.push(table(&array("nodes"), &["node_id", "alias", "channel_count", "addresses"], ""));
    }
    let policies = |mut channel: Value| {
        for name in ["policy_1", "policy_2"] {
            channel[name] = policy(&channel[name]).into();
        }
        channel
    };
    let channels: Vec<Value> = array("channels").into_iter().map(policies).collect();
    if !channels.is_empty() {
        let columns = ["short_channel_id", "node_1", "node_2", "capacity_sat", "policy_1", "policy_2"];
        parts.push(table(&channels, &columns, ""));
    }
    parts.push(fields(graph, &["node_count", "channel_count"]));
    parts.join("\n")
}

fn policy(policy: &Value) -> String {
    match (policy["enabled"].as_bool(), &policy["base_fee_msat"], &policy["fee_ppm"], &policy["cltv_delta"]) {
        (None, ..) => "unknown".into(),
        (Some(false), ..) => "off".into(),
        (Some(true), base, ppm, blocks) => format!("{base}msat + {ppm}ppm, {blocks} blocks"),
    }
}

fn route_text(route: &Value) -> String {
    let mut text = fields(route, &["found", "explanation", "fee_msat", "cltv_delta"]);
    for part in route["parts"].as_array().into_iter().flatten() {
        let hops = part["hops"].as_array().cloned().unwrap_or_default();
        let columns = ["short_channel_id", "node_id", "amount_msat", "fee_msat", "cltv_delta"];
        text += &format!("\n{}", table(&hops, &columns, ""));
    }
    text
}
