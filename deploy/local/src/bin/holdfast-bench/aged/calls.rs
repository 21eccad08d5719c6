//! How long the calls take that depend on the node's size, and whether payments wait for them.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bitcoin::secp256k1::PublicKey;
use futures::{FutureExt, future::LocalBoxFuture};
use holdfast_local::web;
use holdfast_proto::node::v1;
use serde::Serialize;
use tokio::time::sleep;

use crate::{
    latency::{self, Latency, percentile},
    network::Network,
    payments::{Direction, Lane},
};

const RUN: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Serialize)]
pub struct Calls {
    /// A list is its first page, of the default size.
    pub each: Vec<Latency>,
    /// The median and the longest of payments, one after another: alone, and beside all those calls.
    pub payments_alone_ms: [f64; 2],
    pub payments_beside_ms: [f64; 2],
}

type Call<'a> = (&'static str, Box<dyn Fn() -> LocalBoxFuture<'a, Result<()>> + 'a>);

pub async fn measure(network: &Network<'_>, payee: PublicKey) -> Result<Calls> {
    let (leader, client) = network.deployment.leader().await?;
    let client = &client;
    macro_rules! call {
        ($name:literal $method:ident $($request:expr)?) => {{
            let call = move || async move { client.clone().$method(call!($($request)?)).await.map(drop).map_err(Into::into) };
            ($name, Box::new(move || call().boxed_local()))
        }};
        () => { tonic::Request::new(Default::default()) };
        ($request:expr) => { $request };
    }
    let page = move || async move {
        let answer = web::get(&leader.health(), "/").await?;
        ensure!(answer.status == 200, "the status page: {}", answer.body);
        Ok(())
    };
    let route =
        move || v1::FindRouteRequest { node_id: payee.to_string(), amount_msat: 2_000_000, ..Default::default() };
    let oldest = || v1::ListTransactionsRequest { page_size: 10, oldest_first: true, ..Default::default() };
    let calls: Vec<Call<'_>> = vec![
        call!("GetInfo" get_info),
        call!("GetBalance" get_balance),
        call!("FindRoute" find_route route()),
        call!("ListChannels" list_channels),
        call!("ListPeers" list_peers),
        call!("ListPayments" list_payments),
        call!("ListInvoices" list_invoices),
        call!("ListForwards" list_forwards),
        call!("ListOffers" list_offers),
        call!("ListLedgerEntries" list_ledger_entries),
        call!("ListAddresses" list_addresses),
        call!("ListUtxos" list_utxos),
        call!("ListTransactions" list_transactions),
        call!("ListTransactions, the oldest ten" list_transactions oldest()),
        call!("ListChannels, closed" list_channels v1::ListChannelsRequest { closed: true, ..Default::default() }),
        call!("ListLabels" list_labels),
        call!("DescribeGraph" describe_graph),
        ("the status page", Box::new(move || page().boxed_local())),
    ];
    let mut each = Vec::new();
    for (name, call) in &calls {
        each.push(latency::timed(name, 10, async || call().await).await?);
    }
    latency::print(&each);

    let pay = async || {
        let payments = Lane::ours(network, Direction::Received).pay_until(1, Instant::now() + RUN).await?;
        let mut times: Vec<Duration> = payments.into_iter().map(|(began, ended)| ended - began).collect();
        times.sort();
        anyhow::Ok([percentile(&times, 50), times.last().map_or(f64::NAN, |last| last.as_secs_f64() * 1000.0)])
    };
    let ask = async {
        let end = Instant::now() + RUN;
        for (_, call) in calls.iter().cycle().take_while(|_| Instant::now() < end) {
            call().await?;
            sleep(PAUSE).await;
        }
        Ok(())
    };
    let payments_alone_ms = pay().await?;
    let (payments_beside_ms, ()) = tokio::try_join!(pay(), ask)?;
    println!(
        "a payment's median and longest ms: alone {payments_alone_ms:.0?}, beside these calls {payments_beside_ms:.0?}"
    );
    Ok(Calls { each, payments_alone_ms, payments_beside_ms })
}
