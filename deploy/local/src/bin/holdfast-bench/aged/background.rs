//! Payments, one after another, while the node does each kind of work that could hold them up.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bitcoin::Address;
use futures::future::try_join_all;
use holdfast_local::{Client, Probe, fresh_key};
use holdfast_orders::LIFETIME;
use holdfast_proto::{
    identity::Role,
    node::{signed, v1},
    tls,
};
use serde::Serialize;
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    latency::percentile,
    network::{NARROW_SAT, Network},
    payments::{Direction, Lane},
};

/// Only the channel with the large monitor can carry this.
const AMOUNT_MSAT: u64 = NARROW_SAT * 1000;
/// As many as the node accepts at once.
const INVOICES: usize = 2000;
/// It lets the smallest node withdraw, whose only other coin holds its reserve.
const DEPOSIT_SAT: u64 = 1_000_000;
const WITHDRAWAL_SAT: u64 = 50_000;
/// LDK asks for each monitor's full write once in this many blocks.
const TURN: u32 = 50;
/// The node and its standby go on working after they have answered.
const AFTERMATH: Duration = Duration::from_secs(3);
const DEADLINE: Duration = Duration::from_secs(120);

/// The payments that were under way during some work.
#[derive(Debug, Serialize)]
pub struct Beside {
    pub work: &'static str,
    pub seconds: f64,
    pub payments: usize,
    pub median_ms: f64,
    pub slowest_ms: f64,
}

/// Receives and sends in turn, until all work is done and there were at least `payments`.
pub async fn measure(network: &Network<'_>, payments: usize) -> Result<Vec<Beside>> {
    let deployment = network.deployment;
    let ((_, client), is_done, began) = (deployment.leader().await?, Cell::new(false), Instant::now());
    let pay = async {
        let mut times = Vec::new();
        while times.len() < payments || !is_done.get() {
            for direction in [Direction::Received, Direction::Sent] {
                let began = Instant::now();
                Lane::ours(network, direction).payment_of(AMOUNT_MSAT, client.clone()).await?;
                times.push((began, Instant::now()));
            }
        }
        anyhow::Ok(times)
    };
    let work = async {
        let spans = [
            span("nothing", async { Ok(()) }).await?,
            span("2,000 invoices at once", invoices(network)).await?,
            span("a block with a deposit", deposit(network, client.clone())).await?,
            span("the signer's first withdrawal", withdraw(network, client.clone())).await?,
            span("50 blocks, each monitor in full", blocks(network)).await?,
        ];
        is_done.set(true);
        anyhow::Ok(spans)
    };
    let (times, spans) = tokio::try_join!(pay, work)?;

    println!("\npayments beside                     its seconds  payments  median ms  slowest ms   ratio");
    let beside = |(work, from, to): Span| {
        let during = times.iter().filter(|(began, ended)| *ended > from && *began < to + AFTERMATH);
        let mut took: Vec<Duration> = during.map(|(began, ended)| *ended - *began).collect();
        took.sort();
        let (seconds, payments, median_ms) = ((to - from).as_secs_f64(), took.len(), percentile(&took, 50));
        let slowest_ms = took.last().map_or(f64::NAN, |last| last.as_secs_f64() * 1000.0);
        let ratio = slowest_ms / median_ms;
        println!("{work:<35} {seconds:>11.1} {payments:>9} {median_ms:>10.0} {slowest_ms:>11.0} {ratio:>7.1}");
        Beside { work, seconds, payments, median_ms, slowest_ms }
    };
    Ok(spans.into_iter().chain([("all of it", began, Instant::now())]).map(beside).collect())
}

type Span = (&'static str, Instant, Instant);

async fn span(name: &'static str, work: impl Future<Output = Result<()>>) -> Result<Span> {
    crate::say(&format!("payments beside {name}"));
    let began = Instant::now();
    work.await.context(name)?;
    let ended = Instant::now();
    sleep(AFTERMATH).await;
    Ok((name, began, ended))
}

/// Over a connection of their own, as from a shop.
async fn invoices(network: &Network<'_>) -> Result<()> {
    let operator = &network.orders;
    let client = Client::new(tls::connect_lazy(&network.deployment.leader().await?.0.api(), operator, Role::Replica));
    let invoice = |_| {
        let request = v1::CreateInvoiceRequest { amount_msat: Some(2_000_000), ..Default::default() };
        let mut client = client.clone();
        tokio::spawn(async move { client.create_invoice(request).await })
    };
    try_join_all((0..INVOICES).map(invoice)).await?.into_iter().try_for_each(|invoice| invoice.map(drop))?;
    Ok(())
}

async fn withdraw(network: &Network<'_>, mut client: Client) -> Result<()> {
    let address = network.payer().new_address().await?.to_string();
    let payout = holdfast_orders::payout(&address, WITHDRAWAL_SAT).context("the payer's address")?;
    let operator = &network.orders;
    let order = holdfast_orders::sign(operator, &network.ours.serialize(), LIFETIME, payout)?;
    let amount_sat = Some(signed(WITHDRAWAL_SAT));
    client
        .send_coins(v1::SendCoinsRequest {
            address,
            amount_sat,
            order,
            idempotency_key: fresh_key(),
            ..Default::default()
        })
        .await?;
    Ok(())
}

async fn deposit(network: &Network<'_>, mut client: Client) -> Result<()> {
    let address = client.new_address(v1::NewAddressRequest::default()).await?.into_inner().address;
    let (address, payer) = (address.parse::<Address<_>>()?.assume_checked(), network.payer().node());
    let txid = spawn_blocking(move || payer.onchain_payment().send_to_address(&address, DEPOSIT_SAT, None)).await??;
    network.deployment.confirm(&[txid]).await
}

async fn blocks(network: &Network<'_>) -> Result<()> {
    let (postgres, channel) = (network.deployment.postgres().client().await?, network.wide_channel().await?);
    let written = async || {
        let sql = "SELECT update_id FROM holdfast.monitors WHERE channel_id = $1";
        anyhow::Ok(postgres.query_one(sql, &[&channel]).await?.get::<_, i64>(0))
    };
    let before = written().await?;
    for _ in 0..TURN {
        network.deployment.mine(1).await?;
        // No payment should meet two blocks.
        sleep(Duration::from_millis(500)).await;
    }
    let is_written = async || Ok(Probe::when(written().await? > before, (), || format!("it is at update {before}")));
    network.deployment.wait_for("the full write of the payments' monitor", DEADLINE, is_written).await
}
