//! A channel carries the most HTLCs that BOLT 2 allows, in each direction.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use holdfast_local::Client;
use holdfast_proto::node::{signed, v1};
use holdfast_softhsm_tests::Scene;

use crate::{
    peer::Kind,
    stage::{SOON, Side, Stage, builder, hash},
};

const MOST: usize = 483;
/// Not dust, so that each HTLC needs a signature.
const AMOUNT_MSAT: u64 = 1_000_000;
/// The node keeps a quarter of its slots for payments of this size.
const LARGE_MSAT: u64 = 10_000_000;
/// Eclair accepts less than half of it in flight.
const CAPACITY_SAT: i64 = 4_500_000;

pub async fn p4_a_channel_carries_483_htlcs(kind: Kind) -> Result<()> {
    let scene = Scene::start(builder(&[]).settings(&format!("node.channels.max_htlcs = {MOST}"))).await?;
    let peer = kind.create(&scene, "peer").await?;
    peer.daemon().configure(peer.most_htlcs())?;
    let stage = &Stage::with(kind, scene, peer).await?;
    let options = v1::OpenChannelRequest {
        capacity_sat: CAPACITY_SAT,
        max_htlcs: Some(MOST as i32),
        announce: true,
        ..Default::default()
    };
    stage.step("we open", stage.open_as(Side::Ours, options)).await?;
    // Core Lightning counts each HTLC in flight twice when it searches a route.
    stage.step("we pay", stage.send(800_000_000)).await?;
    stage.step("483 to the peer", outgoing(stage)).await?;
    stage.step("483 to us, across a takeover", incoming(stage)).await?;
    stage.step("no complaints", stage.nobody_complained()).await
}

/// Not every peer has hold invoices. So the HTLCs queue up while the peer is frozen, and reach it together.
async fn outgoing(stage: &Stage) -> Result<()> {
    let before = stage.share_msat().await?;
    let mut requests = Vec::new();
    let amounts_msat = (0..MOST).map(|number| if number < MOST / 4 { LARGE_MSAT } else { AMOUNT_MSAT });
    for amount_msat in amounts_msat.clone() {
        let request = stage.ordered(&stage.peer.invoice(amount_msat)?).await?;
        requests.push(v1::PayInvoiceRequest { wait: Some(Default::default()), ..request });
    }
    let (process, api) = (&stage.peer.daemon().process, stage.api().await?);
    process.freeze()?;
    let mut calls = tokio::task::JoinSet::new();
    for request in requests.clone() {
        if calls.len() == 32 {
            calls.join_next().await.transpose()?.transpose()?;
        }
        let mut api = api.clone();
        calls.spawn(async move { api.pay_invoice(request).await });
    }
    calls.join_all().await.into_iter().try_for_each(|answer| answer.map(drop))?;
    let in_flight = async || Ok(stage.channels().await?[0].pending_htlc_count as usize);
    stage.until("483 HTLCs on our side", in_flight, |htlcs| *htlcs == MOST).await?;
    process.thaw()?;
    for request in requests {
        let payment = stage.ended(&hash(&request.invoice)?).await?;
        ensure!(payment.status() == v1::PaymentStatus::Succeeded, "{payment:?}");
    }
    ensure!(stage.share_msat().await? == before - signed(amounts_msat.sum::<u64>()), "we have not spent the sum");
    Ok(())
}

async fn incoming(stage: &Stage) -> Result<()> {
    /// Fewer would need more commitments, each with a signature for every HTLC.
    const BATCH: usize = MOST / 3;
    let before = stage.share_msat().await?;
    let mut invoices = Vec::new();
    for _ in 0..MOST {
        invoices.push(stage.hold_invoice(AMOUNT_MSAT).await?);
    }
    let mut held = Vec::new();
    for batch in invoices.chunks(BATCH) {
        held.extend(batch.iter().map(|one| (one.payment_hash.clone(), stage.peer_pays(&one.invoice))));
        stage.carries(held.len()).await?;
    }
    for (hash, _) in &held {
        stage.held(hash).await?;
    }
    stage.take_over().await?;
    stage.carries(MOST).await?;
    for batch in held.chunks(32) {
        try_join_all(batch.iter().map(|(hash, _)| settle(stage, hash))).await?;
    }
    for (_, paying) in held {
        paying.succeeds().await?;
    }
    ensure!(stage.share_msat().await? == before + signed(AMOUNT_MSAT * MOST as u64), "we have not gained the sum");
    Ok(())
}

/// A round trip with hundreds of signatures can take longer than the call waits.
async fn settle(stage: &Stage, payment_hash: &str) -> Result<v1::Payment> {
    let request = v1::SettleInvoiceRequest { payment_hash: payment_hash.into(), ..Default::default() };
    let ask = async |mut client: Client| client.settle_invoice(request.clone()).await;
    stage.operator().ask("a held payment to be collected", SOON, ask).await
}
