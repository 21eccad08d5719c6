//! Postgres is restored from a backup that lacks a force-close of ours, or an offer.

use anyhow::{Context, Result, anyhow, ensure};
use bitcoin::{Amount, Transaction};
use holdfast_local::{Counterparty, Deployment, Probe, postgres::Backup};
use holdfast_proto::node::v1::LedgerEntryKind as Kind;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    ledger::Entries,
    onchain::output_of,
    rest::{Rest, text},
};
use ldk_node::{Event, lightning::offers::offer::Offer};
use serde_json::json;
use tokio::task::block_in_place;

use crate::money_on_chain::LONGEST_EXPIRY;

const PAID_SAT: u64 = 50_000;
const HTLC_SAT: u64 = 100_000;
/// We pay for the commitment, its anchors and their child, and for the sweeps.
const FEES_SAT: i64 = 15_000;

/// What has become of our commitment when the database is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Commitment {
    /// It confirms afterwards, and a reorganisation moves it to another block.
    Unconfirmed,
    /// So many blocks have followed it, which the node reads at its start.
    Buried(u32),
    /// The lost node has taken our HTLC back, whose output is still delayed.
    WithHtlc,
    /// The lost node has swept our balance.
    Swept,
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_our_newer_force_close_is_recovered_through_a_reorganisation() -> Result<()> {
    recovers(Commitment::Unconfirmed).await
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_our_newer_force_close_is_recovered_from_a_block_that_is_over_a_day_old() -> Result<()> {
    recovers(Commitment::Buried(150)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make recoveries"]
async fn our_newer_force_close_is_recovered_at_each_later_stage() -> Result<()> {
    for stage in [Commitment::Buried(1), Commitment::WithHtlc, Commitment::Swept] {
        recovers(stage).await.with_context(|| format!("{stage:?}"))?;
    }
    Ok(())
}

async fn recovers(stage: Commitment) -> Result<()> {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice", "bob"]);
    let scene = Scene::start(builder.durable(false)).await?;
    let (alice, bob) = (scene.alice(), scene.bob());
    scene.fund_all(3, Amount::from_sat(2_000_000)).await?;
    scene.open_channel_to(alice, 1_000_000).await?;
    scene.open_channel_to(bob, 500_000).await?;
    let old = back_up(&scene, 2).await?;

    scene.pay(&alice.invoice(PAID_SAT * 1000, "after the backup").await?).await?;
    scene.in_flight(0).await?;
    let before = scene.balance().await?;
    let account = format!("channel:{}", scene.channel_with(alice).await?.channel_id);
    let htlc_sat = if stage == Commitment::WithHtlc { scene.hold_ours(alice, HTLC_SAT).await?.amount_sat } else { 0 };
    // So that she neither publishes her own commitment nor returns the HTLC.
    alice.halt().await?;
    let ours = scene.publish_commitment(alice).await?;
    let balance_sat = ours.output.iter().map(|output| output.value.to_sat()).max().context("an output")?;
    if stage != Commitment::Unconfirmed {
        scene.confirm(&[ours.compute_txid()]).await?;
    }
    let (closed_at, mut fees_sat) = (scene.bitcoind().height().await?, FEES_SAT);
    match stage {
        Commitment::WithHtlc => {
            mine_until_spent(&scene, &ours, htlc_sat).await?;
            // The lost node's bid for the HTLC depends on how late it saw the expiry.
            fees_sat += fees_after(&scene, closed_at).await?;
        }
        Commitment::Swept => mine_until_spent(&scene, &ours, balance_sat).await?,
        Commitment::Unconfirmed | Commitment::Buried(_) => {}
    }
    scene.stop_replicas()?;
    if let Commitment::Buried(blocks) = stage {
        scene.bitcoind().mine(blocks).await?;
    }
    restore(&scene, &old).await?;

    if stage == Commitment::Unconfirmed {
        scene.confirm(&[ours.compute_txid()]).await?;
        has_recoveries(&scene, 1).await?;
        ensure!(scene.balance().await?.closing_sat.unsigned_abs() == balance_sat, "our balance must count once");
        scene.bitcoind().reorganise(1).await?;
        has_recoveries(&scene, 0).await?;
        scene.confirm(&[ours.compute_txid()]).await?;
    }
    has_recoveries(&scene, 1).await?;
    scene.restart_replicas().await?;
    scene.mine_until_recovered(16, &before, fees_sat).await?;

    let all = scene.entries().await?;
    let claims = Entries(all.0.iter().filter(|entry| entry.kind() == Kind::Claim).cloned().collect());
    let claimed_sat = -claims.balance_msat(&account) / 1000;
    ensure!(claimed_sat.unsigned_abs() == balance_sat + htlc_sat && all.change_msat(Kind::Recovery) == 0, "{all:#?}");
    scene.channels_usable(1).await?;
    scene.pay(&bob.invoice(1000, "the idle channel").await?).await?;
    Ok(())
}

async fn mine_until_spent(scene: &Scene, commitment: &Transaction, amount_sat: u64) -> Result<()> {
    let is_spent = async || {
        let is_unspent = scene.bitcoind().is_unspent(output_of(commitment, amount_sat)).await?;
        Ok(Probe::when(!is_unspent, (), || "it is unspent".into()))
    };
    scene.mine_until("our claim of an output", 16, LONGEST_EXPIRY, is_spent).await
}

/// What the miners have earned in fees since that block.
async fn fees_after(scene: &Scene, height: u32) -> Result<i64> {
    let mut fees_sat = 0;
    for height in height + 1..=scene.bitcoind().height().await? {
        let block = scene.bitcoind().rpc("getblockstats", &[height.into(), json!(["totalfee"])]).await?;
        fees_sat += block["totalfee"].as_i64().context("the block's fees")?;
    }
    Ok(fees_sat)
}

async fn has_recoveries(scene: &Scene, count: usize) -> Result<()> {
    let has_them = async || {
        let status = scene.ok(&["channel-backup", "status"]);
        Ok(Probe::when(status["channels"].as_array().map_or(0, Vec::len) == count, (), || status.to_string()))
    };
    scene.wait_for(&format!("{count} recoveries"), PROMPT, has_them).await
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_newer_offer_takes_no_money_until_its_scope_has_adopted_it() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let alice = scene.alice();
    scene.fund_all(2, Amount::from_sat(2_000_000)).await?;
    scene.open_channel_from(alice, 1_000_000).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let shop = Rest::with_role(&gateway, "spend", &["--scope", "shop"])?;
    let create = async |description: &str| {
        let request = json!({ "amount_msat": 5_000_000, "description": description });
        anyhow::Ok(text(&shop.ok("POST /holdfast/v1/offers", request).await?["offer"]).to_owned())
    };
    let older = create("coffee").await?;
    let old = back_up(&scene, 1).await?;
    let newer = create("tea").await?;
    // Answers when the signer knows how far the database has come.
    scene.ok(&["address"]);
    scene.stop_replicas()?;
    restore(&scene, &old).await?;
    scene.channels_usable(1).await?;
    ensure!(!pays_offer(&scene, alice, &newer).await? && scene.payments().await?.is_empty());

    let assign = |scope| scene.ok(&["database", "assign", "--scope", scope, &newer.to_uppercase(), &older]);
    let said = scene.fails(&["database", "assign", "--scope", "shop", &newer, "lno1qq"]);
    ensure!(said.contains("BOLT 12 offer"), "{said}");
    ensure!(assign("shop")["offer_count"] == 1 && assign("mint")["offer_count"] == 0);
    for offer in [&newer, &older] {
        ensure!(pays_offer(&scene, alice, offer).await?);
        let is_seen = async || {
            let payments = shop.get("/holdfast/v1/payments").await?.to_string();
            Ok(Probe::when(payments.contains(offer), (), || payments))
        };
        scene.wait_for("the shop to see the payment", PROMPT, is_seen).await?;
    }
    Ok(())
}

/// Has the peer pay an offer of ours, and returns whether that has succeeded.
pub async fn pays_offer(scene: &Scene, payer: &Counterparty, offer: &str) -> Result<bool> {
    let offer: Offer = offer.parse().map_err(|error| anyhow!("our offer: {error:?}"))?;
    // It fails at once if the payer knows no way to us.
    let Ok(id) = block_in_place(|| payer.node().bolt12_payment().send(&offer, None, None, None)) else {
        return Ok(false);
    };
    let has_ended = async || {
        let is_paid = payer.events().into_iter().find_map(|event| match event {
            Event::PaymentSuccessful { payment_id, .. } if payment_id == Some(id) => Some(true),
            Event::PaymentFailed { payment_id, .. } if payment_id == Some(id) => Some(false),
            _ => None,
        });
        Ok(Probe::some(is_paid, || "it is pending".into()))
    };
    scene.wait_for("the payment of our offer to end", PROMPT, has_ended).await
}

async fn back_up(scene: &Scene, channels: usize) -> Result<Backup> {
    scene.stop_replicas()?;
    let backup = scene.postgres().back_up().await?;
    scene.start_replicas().await?;
    scene.channels_usable(channels).await?;
    Ok(backup)
}

/// Call it while no replica runs.
async fn restore(scene: &Scene, backup: &Backup) -> Result<()> {
    scene.postgres().restore(backup).await?;
    scene.start_replicas().await?;
    ensure!(scene.ok(&["database", "accept-loss", "--yes"])["was_behind"] == true);
    scene.ok(&["database", "decide", "--rest", "--failed"]);
    Ok(())
}
