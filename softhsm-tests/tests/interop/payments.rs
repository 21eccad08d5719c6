//! Channels that either side opens carry payments of every kind. Bob is an `ldk-node` behind our node.

use anyhow::{Context, Result, ensure};
use holdfast_local::{Outcome, fresh_key};
use holdfast_proto::node::{signed, v1};
use holdfast_softhsm_tests::Scene;
use ldk_node::{lightning::offers::offer::Offer, payment::PaymentStatus};

use crate::{
    peer::Kind,
    stage::{CAPACITY_SAT, Side, Stage},
};

const AMOUNT_MSAT: u64 = 20_000_123;
/// Our default.
const FORWARD_FEE_MSAT: u64 = 1000;

pub async fn p4_payments_settle_in_every_direction(kind: Kind) -> Result<()> {
    let stage = &Stage::start(kind, &["bob"]).await?;
    let bobs = stage.step("bob opens", open_with_bob(stage)).await?;
    stage.step("we open", stage.open(Side::Ours)).await?;
    stage.step("we open a second channel", stage.open(Side::Ours)).await?;
    stage.step("multi-part", multi_part(stage)).await?;
    stage.step("the peer opens", stage.open(Side::Theirs)).await?;
    stage.step("invoices", both_ways(stage, &[AMOUNT_MSAT])).await?;
    // Around the dust limits of 354 and 546 sat.
    stage.step("dust", both_ways(stage, &[1000, 1001, 353_999, 354_000, 545_999, 546_000])).await?;
    stage.step("forwards", forwards(stage, &bobs)).await?;
    if kind.has_offers() {
        stage.step("the peer pays our offer", our_offer(stage)).await?;
        stage.step("we pay its offer", their_offer(stage)).await?;
        stage.step("bob pays its offer through us", forwarded_offer(stage)).await?;
    }
    stage.step("no complaints", stage.nobody_complained()).await
}

pub async fn p4_a_private_channel_carries_payments(kind: Kind) -> Result<()> {
    let stage = &Stage::start(kind, &["bob"]).await?;
    let bobs = stage.step("bob opens", open_with_bob(stage)).await?;
    stage.step("the peer opens", stage.open_as(Side::Theirs, v1::OpenChannelRequest::default())).await?;
    stage.step("the peer pays", stage.receive_first(200_000_000)).await?;
    stage.step("invoices", both_ways(stage, &[AMOUNT_MSAT])).await?;
    stage.step("forwards", forwards(stage, &bobs)).await?;
    if kind.has_offers() {
        stage.step("the peer pays our offer", our_offer(stage)).await?;
    }
    // LDK cannot use the blinded paths that Core Lightning makes for a private channel.
    if kind == Kind::Eclair {
        stage.step("we pay its offer", their_offer(stage)).await?;
    }
    stage.step("no complaints", stage.nobody_complained()).await
}

/// Afterwards both sides of the channel have money. Returns its short channel id.
pub async fn open_with_bob(stage: &Stage) -> Result<String> {
    stage.open_channel_from(stage.bob(), CAPACITY_SAT).await?;
    Scene::receive(stage, stage.bob(), 190_000_000).await?;
    stage.usable_at(stage.bob(), &stage.our_id).await
}

async fn both_ways(stage: &Stage, amounts_msat: &[u64]) -> Result<()> {
    for &amount_msat in amounts_msat {
        let before = stage.share_msat().await?;
        stage.receive(amount_msat).await?;
        ensure!(stage.share_msat().await? == before + signed(amount_msat), "we have not gained {amount_msat} msat");
        stage.send(amount_msat).await?;
        ensure!(stage.share_msat().await? == before, "we have not spent {amount_msat} msat");
    }
    Ok(())
}

/// Each amount exceeds what one of our two channels can carry.
async fn multi_part(stage: &Stage) -> Result<()> {
    let most_msat = CAPACITY_SAT * 10 * stage.kind.in_flight_percent();
    let sent = stage.send(most_msat * 14 / 10).await?;
    stage.carries(0).await?;
    let received = stage.receive(most_msat * 11 / 10).await?;
    for payment in [sent, received] {
        let parts = stage.whole_payment(&payment.payment_id).await?.parts;
        ensure!(parts.iter().filter(|part| part.succeeded).count() > 1, "{parts:?}");
    }
    Ok(())
}

async fn forwards(stage: &Stage, bobs: &str) -> Result<()> {
    let bob = stage.bob();
    stage.knows_policy(&*stage.peer, bobs, &stage.our_id).await?;
    let before = stage.share_msat().await?;
    let fee_msat = stage.peer_pays(&bob.invoice(AMOUNT_MSAT, "through us").await?).succeeds().await?;
    // Once for each part.
    ensure!(fee_msat > 0 && fee_msat.is_multiple_of(FORWARD_FEE_MSAT), "the peer has paid a fee of {fee_msat} msat");

    bob_knows_our_channels(stage).await?;
    let invoice = stage.peer.invoice(AMOUNT_MSAT)?;
    stage.settle(bob, &invoice).await?;
    stage.peer_received(&invoice, AMOUNT_MSAT).await?;
    ensure!(stage.share_msat().await? == before + signed(fee_msat), "we have not gained the peer's fee");
    Ok(())
}

/// Waits until bob has our policy for each public channel with the peer.
pub async fn bob_knows_our_channels(stage: &Stage) -> Result<()> {
    let public = stage.carries(0).await?.iter().filter(|channel| channel.announced).count();
    let known = async || {
        let graph = stage.bob().node().network_graph();
        let channels = graph.list_channels().into_iter().filter_map(|id| graph.channel(id));
        let whole = channels.filter(|channel| channel.one_to_two.is_some() && channel.two_to_one.is_some());
        Ok(whole.filter(|one| [one.node_one, one.node_two].iter().any(|id| id.to_string() == stage.peer_id)).count())
    };
    stage.until("bob to know our channels", known, |known| *known == public).await.map(drop)
}

async fn our_offer(stage: &Stage) -> Result<()> {
    let before = stage.share_msat().await?;
    let amount_msat = Some(signed(AMOUNT_MSAT));
    let request = v1::CreateOfferRequest { amount_msat, description: "interop".into(), ..Default::default() };
    let offer = stage.api().await?.create_offer(request).await?.into_inner().offer;
    let outcome = stage.peer.pay_offer(&offer, AMOUNT_MSAT)?;
    ensure!(matches!(outcome, Outcome::Succeeded { .. }), "{outcome:?}");
    ensure!(stage.share_msat().await? >= before + signed(AMOUNT_MSAT), "we have not gained the amount");
    Ok(())
}

async fn their_offer(stage: &Stage) -> Result<()> {
    let offer = stage.peer.offer(AMOUNT_MSAT)?;
    let order = stage.operator().order(stage.our_id.parse()?, &offer, None)?;
    let request = v1::PayOfferRequest { offer, order, idempotency_key: fresh_key(), ..Default::default() };
    let payment = stage.api().await?.pay_offer(request).await?.into_inner();
    ensure!(payment.status() == v1::PaymentStatus::Succeeded, "{payment:?}");
    let received = async || stage.peer.received_msat(&payment.payment_hash);
    stage.until("the peer to have the money", received, |msat| *msat >= AMOUNT_MSAT).await.map(drop)
}

async fn forwarded_offer(stage: &Stage) -> Result<()> {
    let before = stage.share_msat().await?;
    let offer: Offer = stage.peer.offer(AMOUNT_MSAT)?.parse().ok().context("LDK cannot read the offer")?;
    if stage.kind == Kind::Eclair {
        // Its offer has no path, it announces no address, and LDK cannot pass on its reply. Bob has no money in this channel.
        stage.open_beyond(stage.bob(), true).await?;
    }
    let bob = stage.bob().node();
    // Bob announces himself half a minute after his start.
    stage
        .until("the peer to know bob", async || stage.peer.can_message(&bob.node_id().to_string()), |can| *can)
        .await?;
    let id = tokio::task::block_in_place(|| bob.bolt12_payment().send(&offer, None, None, None))?;
    let status = async || Ok(bob.payment(&id).context("bob has no record")?.status);
    let status = stage.until("bob's payment to end", status, |status| *status != PaymentStatus::Pending).await?;
    ensure!(status == PaymentStatus::Succeeded, "bob's payment failed: {:?}", stage.bob().events().last());
    ensure!(stage.share_msat().await? <= before - signed(AMOUNT_MSAT), "we have not forwarded the amount");
    Ok(())
}
