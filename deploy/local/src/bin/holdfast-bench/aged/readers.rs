//! Payments through a gateway, one after another, while `read` tokens ask it for as much as they can.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use futures::future::join_all;
use holdfast_local::{fresh_key, used::Used};
use holdfast_proto::node::v1::{self, node_client::NodeClient};
use http_body_util::{BodyExt, Full};
use hyper::{Request, body::Bytes};
use serde::Serialize;
use tokio::task::JoinSet;
use tonic::{body::Body, transport::Channel};
use tower::ServiceExt;

use crate::{latency::percentile, network::Network};

const RUN: Duration = Duration::from_secs(3);
/// A stream confirms each failure that it replays with the leader.
const FAILURES: usize = 64;
const GRAPH_BY_GRPC: &str = "/lnrpc.Lightning/DescribeGraph";
const LISTS: [&str; 5] = [
    "/holdfast/v1/ledger/check",
    "/holdfast/v1/graph?page_size=1000",
    "/v1/channels",
    "/v1/balance/blockchain",
    "/v1/payments?max_payments=100&reversed=true",
];

#[derive(Debug, Serialize)]
pub struct BesideReaders {
    pub readers: &'static str,
    pub seconds: f64,
    pub payments: usize,
    pub median_ms: f64,
    pub slowest_ms: f64,
    /// Since its start.
    pub gateway_peak_mb: u64,
}

pub async fn measure(network: &Network<'_>) -> Result<Vec<BesideReaders>> {
    let gateway = network.deployment.start_gateway("gateway", "").await?;
    let client = async |role: &str, flags: &[&str]| {
        anyhow::Ok(Arc::new(Client { channel: gateway.connect().await?, token: gateway.token(role, flags)? }))
    };
    let (payer, refused) = (client("spend", &[]).await?, client("spend", &["--max-payment", "1sat"]).await?);
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(client("read", &[]).await?);
    }
    let postgres = network.deployment.postgres().client().await?;
    let cursor: i64 = postgres.query_one("SELECT max(sequence) FROM holdfast.events", &[]).await?.get(0);
    payer.pay(network).await?;
    ensure!(join_all((0..FAILURES).map(|_| refused.pay(network))).await.iter().all(Result::is_err));

    let recent = format!("/holdfast/v1/events?after={cursor}");
    let graphs = vec!["/v1/graph", GRAPH_BY_GRPC, GRAPH_BY_GRPC, GRAPH_BY_GRPC];
    let streams = ["/holdfast/v1/events?from_oldest=true", recent.as_str()].repeat(100);
    let mut all = Vec::new();
    println!("\npayments beside           seconds  payments  median ms  slowest ms  gateway's peak MB");
    for (readers, paths, is_once) in [
        ("nothing", vec![], false),
        ("4 reads of the graph", graphs, true),
        ("200 replaying streams", streams, false),
        ("20 loops over lists", LISTS.repeat(4), false),
        ("nothing again", vec![], false),
    ] {
        let (mut reads, mut times, began) = (JoinSet::new(), Vec::new(), Instant::now());
        for (path, reader) in paths.into_iter().map(str::to_owned).zip(clients.iter().cloned().cycle()) {
            reads.spawn(async move {
                while !(reader.read(&path).await? && is_once) {}
                anyhow::Ok(())
            });
        }
        while if is_once { !reads.is_empty() } else { began.elapsed() < RUN } {
            times.push(payer.pay(network).await?);
            while let Some(read) = reads.try_join_next() {
                read??;
            }
        }
        times.sort();
        let (seconds, payments, median_ms) = (began.elapsed().as_secs_f64(), times.len(), percentile(&times, 50));
        let slowest_ms = times.last().map_or(f64::NAN, |last| last.as_secs_f64() * 1000.0);
        let gateway_peak_mb = Used::by(gateway.process())?.peak_bytes / 1_000_000;
        println!(
            "{readers:<25} {seconds:>7.1} {payments:>9} {median_ms:>10.0} {slowest_ms:>11.0} {gateway_peak_mb:>18}"
        );
        all.push(BesideReaders { readers, seconds, payments, median_ms, slowest_ms, gateway_peak_mb });
    }
    Ok(all)
}

struct Client {
    channel: Channel,
    token: String,
}

impl Client {
    async fn pay(&self, network: &Network<'_>) -> Result<Duration> {
        let (node_id, began) = (network.payer().node_id().to_string(), Instant::now());
        let mut request = tonic::Request::new(v1::SendKeysendRequest {
            node_id,
            amount_msat: 2_000_000,
            idempotency_key: fresh_key(),
            ..Default::default()
        });
        request.metadata_mut().insert("macaroon", self.token.parse()?);
        let payment = NodeClient::new(self.channel.clone()).send_keysend(request).await?.into_inner();
        ensure!(payment.status() == v1::PaymentStatus::Succeeded, "our payment did not succeed: {payment:?}");
        Ok(began.elapsed())
    }

    /// Reads an answer to its end. Returns false if the gateway is too busy.
    async fn read(&self, path: &str) -> Result<bool> {
        let request = Request::get(path).header("authorization", format!("Bearer {}", self.token));
        let request = if path == GRAPH_BY_GRPC {
            let empty_message = Body::new(Full::new(Bytes::from_static(&[0; 5])));
            request.method("POST").header("content-type", "application/grpc").body(empty_message)?
        } else {
            request.body(Body::empty())?
        };
        let (head, mut body) = self.channel.clone().oneshot(request).await?.into_parts();
        let error = tonic::Status::from_header_map(&head.headers).map(|status| status.code());
        if head.status.as_u16() == 429 || error == Some(tonic::Code::ResourceExhausted) {
            return Ok(false);
        }
        ensure!(head.status.is_success() && error.is_none(), "{path}: {head:?}");
        while body.frame().await.transpose()?.is_some() {}
        Ok(true)
    }
}
