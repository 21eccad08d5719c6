//! The npm libraries check each field of an invoice, and one that they reject hides a deposit.

use anyhow::{Context, Result};
use bitcoin::Amount;
use holdfast_local::Deployment;
use holdfast_proto::node::v1::PaymentStatus;
use holdfast_softhsm_tests::Scene;
use serde_json::{Value, json};

use super::{Shop, arrives, ln_service::LnService};
use crate::gateways::{installed, secret};

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_and_the_newest_npm_library_see_each_deposit_with_its_heights() -> Result<()> {
    let libraries = ["lightning", "ln-service"].map(|name| (name, installed("npm.sh", name)));
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["bob"]).durable(false)).await?;
    scene.fund_all(1, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_from(scene.bob(), 2_000_000).await?;
    scene.synced().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let mut clients = Vec::new();
    for (name, folder) in &libraries {
        clients.push(LnService::start(&scene, &gateway, name, folder).await?);
    }

    let height = scene.info().await?.block_height;
    let plain = scene.invoice(1_500_000, "a deposit").await?;
    arrives(&scene, &plain.invoice, PaymentStatus::Succeeded).await?;
    let keysend = scene.bob().keysend(scene.node_id().await?, 900_000).await?;
    let (preimage, hash) = secret();
    arrives(&scene, &clients[0].invoice(700, Some(hash)).await?, PaymentStatus::Held).await?;
    let held = hex::encode(hash);
    let htlcs = scene.channel_with(scene.bob()).await?.htlcs;
    let expiry = htlcs.iter().find(|htlc| htlc.payment_hash == held).context("the held HTLC")?.expiry_height;
    clients[0].settle(preimage).await?;

    for client in &clients {
        for hash in [&plain.payment_hash, &keysend.to_string(), &held] {
            for invoice in [client.confirmed(&scene, hash).await?, look_up(client, hash).await?] {
                let htlc = &invoice["payments"][0];
                assert_eq!(htlc["created_height"], height, "{invoice}");
                assert!(htlc["timeout"].as_i64() > Some(i64::from(height) + 40), "{invoice}");
            }
        }
        assert_eq!(look_up(client, &held).await?["payments"][0]["timeout"], expiry);
    }

    // Version 0.5 stored no heights for a plain invoice.
    scene.postgres().client().await?.batch_execute("UPDATE holdfast.payments SET heights = NULL").await?;
    for client in &clients {
        let old = look_up(client, &plain.payment_hash).await?;
        assert_eq!([&old["received"], &old["payments"]], [&json!(1500), &json!([])]);
        assert_eq!(client.errors().await?, [""; 0], "{}", client.name());
    }
    Ok(())
}

/// Returns a paid invoice, which the list must show as paid too.
async fn look_up(client: &LnService, hash: &str) -> Result<Value> {
    let list = client.call("getInvoices", json!({})).await?;
    let mut listed = list["invoices"].as_array().into_iter().flatten();
    assert!(listed.any(|it| it["id"] == hash && it["is_confirmed"] == true), "{list}");
    client.call("getInvoice", json!({ "id": hash })).await
}
