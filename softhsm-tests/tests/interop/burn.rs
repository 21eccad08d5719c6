//! LND funds a channel in a fee spike, and fills it with HTLCs. The burn limit closes no channel, but strands the last part
//! of LND's balance. The test prints how much.
//!
//! LND reconsiders a channel's fee rate only every 10 to 60 minutes. So the channel opens at the spike's rate, while our own
//! estimates still are calm.

use std::future::ready;

use anyhow::{Context, Result, bail, ensure};
use axum::{Router, routing::get};
use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::node::v1;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::{
    peer::{Busy, Kind},
    stage::{CAPACITY_SAT, Side, Stage, funding, hash, scene},
};

/// By default, LND follows a spike beyond 10 sat/vB only as far as its mempool's floor rises.
const SAT_PER_VB: u64 = 100;
const HTLCS_EACH_WAY: u8 = 50;
/// The fee of the full commitment (BOLT 3). LND allows 500,000 sat.
const BURN_SAT: u64 = (1124 + 172 * 2 * HTLCS_EACH_WAY as u64) * SAT_PER_VB / 4;
/// What the burn limit lets us own in the channel afterwards, but for the anchors.
const MOST_OURS_SAT: u64 = CAPACITY_SAT - BURN_SAT + 75_000;
/// The smallest payment that drains the channel.
const STEP_SAT: u64 = 1000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn p7_a_fee_spike_closes_no_channel_that_lnd_has_funded() -> Result<()> {
    Kind::Lnd.program()?;
    let scene = scene(&[]).await?;
    let peer = Kind::Lnd.create(&scene, "peer").await?;
    let url = serve_estimates().await?;
    let settings = format!("[Application Options]\nmax-commit-fee-rate-anchors={SAT_PER_VB}\n[fee]\nfee.url={url}\n");
    peer.daemon().configure(&settings)?;
    let stage = &Stage::with(Kind::Lnd, scene, peer).await?;
    let lnd = stage.peer.busy().context("LND has hold invoices")?;

    let channel = stage.step("LND opens", stage.open(Side::Theirs)).await?;
    let sat_per_kw = stage.theirs(&channel)?.sat_per_kw;
    ensure!(sat_per_kw == SAT_PER_VB * 250, "the channel has {sat_per_kw} sat/kw");
    stage.step("LND pays", stage.receive_first(600_000_000)).await?;
    stage.step("50 HTLCs each way", fill_and_settle(stage, lnd)).await?;
    stage.step("LND pays all that it can", drain(stage, lnd, &channel)).await?;
    stage.step("a deposit in parts", deposit_in_parts(stage, lnd)).await?;
    ensure!(stage.carries(0).await?.len() == 2, "a channel has closed");
    stage.step("no complaints", stage.nobody_complained()).await
}

/// Returns the URL of the spike's fee estimates.
async fn serve_estimates() -> Result<String> {
    let body = json!({"fee_by_block_target": {"2": SAT_PER_VB * 1000}, "min_relay_feerate": 1000}).to_string();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, Router::new().route("/", get(move || ready(body)))).into_future());
    Ok(url)
}

async fn fill_and_settle(stage: &Stage, lnd: &dyn Busy) -> Result<()> {
    // Ours go first, because our node offers only half of the HTLCs that still fit within LND's limit on fees.
    let mut outgoing = Vec::new();
    for number in 1..=HTLCS_EACH_WAY {
        let preimage = [number; 32];
        // Smaller payments do not get all of the channel's slots.
        let invoice = lnd.hold_invoice(10_000_000, sha256::Hash::hash(&preimage).to_byte_array())?;
        let request = v1::PayInvoiceRequest { wait: Some(Default::default()), ..stage.ordered(&invoice).await? };
        stage.api().await?.pay_invoice(request).await?;
        outgoing.push((hash(&invoice)?, preimage));
    }
    stage.carries(outgoing.len()).await?;
    let mut incoming = Vec::new();
    for _ in 0..HTLCS_EACH_WAY {
        incoming.push(stage.peer_pays_held(1_000_000).await?);
    }
    stage.carries(incoming.len() + outgoing.len()).await?;

    for (hash, preimage) in &outgoing {
        let claim = async || lnd.release(*preimage, true).and_then(|()| lnd.has_claimed(hash));
        stage.until("LND to claim a payment", claim, |has_claimed| *has_claimed).await?;
    }
    for (hash, _) in &incoming {
        stage.take(hash).await?;
    }
    for (hash, _) in &outgoing {
        let payment = stage.ended(hash).await?;
        ensure!(payment.status() == v1::PaymentStatus::Succeeded, "{payment:?}");
    }
    for (_, paying) in incoming {
        paying.succeeds().await?;
    }
    stage.carries(0).await.map(drop)
}

/// LND halves its amount after each failure.
async fn drain(stage: &Stage, lnd: &dyn Busy, channel: &v1::Channel) -> Result<()> {
    let mut sat = 1024 * STEP_SAT;
    while sat >= STEP_SAT {
        if !lnd.pay_whole(&stage.invoice(sat * 1000, "drain").await?.invoice)?.is_success() {
            sat /= 2;
        }
        stage.carries(0).await?;
    }
    let view = lnd.views()?.into_iter().find(|view| view.funding == funding(channel)).context("it has closed")?;
    let ours_sat = view.our_msat / 1000;
    let finding = stage.until_some("the doctor's finding", async || Ok(burn_finding(stage))).await?;
    println!("  the commitment burns {BURN_SAT} sat; we own {ours_sat} of {CAPACITY_SAT} sat");
    println!("  stranded: LND could send {} sat more; the doctor says: {finding}", view.sendable_msat / 1000);
    ensure!((MOST_OURS_SAT - 3 * STEP_SAT..=MOST_OURS_SAT).contains(&ours_sat), "the limit is {MOST_OURS_SAT} sat");
    Ok(())
}

fn burn_finding(stage: &Stage) -> Option<String> {
    let report: Value = serde_json::from_slice(&stage.cli(&["doctor"]).stdout).ok()?;
    let found = report["findings"].as_array()?.iter().find(|found| found["check"] == "channel-burn-limit")?;
    found["finding"].as_str().map(str::to_owned)
}

/// Both deposits need both channels. LND splits each in halves, and only the smaller one's half fits the burn limit. LND
/// gives a payment up after any such failure of its payee, and tries no other split.
async fn deposit_in_parts(stage: &Stage, lnd: &dyn Busy) -> Result<()> {
    stage.send(1_400_000_000).await?;
    stage.open(Side::Theirs).await?;
    for sat in [3_200_000, 2_400_000] {
        stage.carries(0).await?;
        let sendable_sat: Vec<_> = lnd.views()?.iter().map(|view| view.sendable_msat / 1000).collect();
        let outcome = stage.peer_pays(&stage.invoice(sat * 1000, "deposit").await?.invoice).outcome().await?;
        let result = if outcome.is_success() { "succeeds" } else { "fails" };
        println!("  a deposit of {sat} sat {result}, while LND could send {sendable_sat:?} sat in its channels");
        if outcome.is_success() {
            return Ok(());
        }
    }
    bail!("a deposit within the burn limit has failed")
}
