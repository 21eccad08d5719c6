//! A client moves in with its history. Another node's gateway plays LND here, and `make interop` uses the real one.

use std::fs;

use anyhow::Result;
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::Amount;
use holdfast_local::{Deployment, Gateway, Probe};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number, text},
};
use serde_json::{Value, json};

use super::{clients::ln_service::LnService, installed, tracking::hash};

const PAYMENTS: &str = "/v1/payments?include_incomplete=true";

#[tokio::test(flavor = "multi_thread")]
async fn lookups_and_streams_continue_and_no_imported_hash_is_paid_twice() -> Result<()> {
    let packages = installed("npm.sh", "lightning");
    let old = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let new = Deployment::builder().replicas(1).durable(false).start().await?;
    let (from, to) = (old.start_gateway("old", "").await?, new.start_gateway("new", "").await?);
    let (lnd, ours) = (Rest::with_role(&from, "spend", &[])?, Rest::with_role(&to, "spend", &[])?);
    old.fund_all(1, Amount::from_sat(5_000_000)).await?;
    old.open_channel_to(old.alice(), 2_000_000).await?;
    let paid = old.alice().invoice(100_000_000, "a withdrawal").await?;
    assert_eq!(pay(&lnd, &paid).await?["result"]["status"], "SUCCEEDED");
    let held = old.hold_ours(old.alice(), 30_000).await?;
    let mut invoices = Vec::new();
    for memo in ["settled", "settled late", "open"] {
        invoices.push(lnd.ok("POST /v1/invoices", json!({ "value": 1000, "memo": memo })).await?);
    }
    old.settle(old.alice(), text(&invoices[0]["payment_request"])).await?;
    let trial = ours.ok("POST /v1/invoices", json!({ "memo": "before the move" })).await?;

    // Bad input changes nothing.
    let macaroon = old.folder().join("readonly.macaroon");
    fs::write(&macaroon, hex::decode(from.token("read", &[])?)?)?;
    let import = |source: &Gateway, certificate: &Gateway, macaroon: &std::path::Path| -> Result<Value> {
        let [certificate, macaroon] = [&certificate.certificate(), macaroon].map(|file| file.display().to_string());
        let address = source.address();
        let line = ["import-lnd", "--json", "--address", &address, "--tls-cert", &certificate, "--macaroon", &macaroon];
        Ok(serde_json::from_str(&tokio::task::block_in_place(|| to.command(&line).run())?)?)
    };
    let own = old.folder().join("own.macaroon");
    fs::write(&own, to.token("read", &[])?)?;
    for (source, certificate, macaroon, says) in
        [(&from, &to, &macaroon, "--tls-cert"), (&from, &from, &own, "--macaroon"), (&to, &to, &own, "this node's own")]
    {
        let why = format!("{:#}", import(source, certificate, macaroon).unwrap_err());
        assert!(why.contains(says) && why.contains("nothing has changed"), "{why}");
    }
    assert_eq!(indexes(&ours.get("/v1/invoices").await?), [number(&trial["add_index"])]);

    let report = import(&from, &from, &macaroon)?;
    let in_flight = held.hash.to_string();
    let payable = [1, 2].map(|at| hash(text(&invoices[at]["payment_request"])).to_string());
    let expected = json!({
        "invoices": 3, "payments": 2, "payments_in_flight": [in_flight], "held_invoices": [], "payable_invoices": 2,
        "payable_offer_hashes": [], "payable_invoice_hashes": payable, "deleted_in_flight": [], "skipped": []
    });
    assert_eq!(report, expected);
    let track =
        format!("GET /v2/router/track/{}", BASE64_STANDARD.encode(held.hash.0).replace('+', "-").replace('/', "_"));
    let mut tracked = ours.open(&track, Value::Null).await?;
    assert_eq!(tracked.result().await?["status"], "IN_FLIGHT");
    let unfinished = lnd.get(PAYMENTS).await?["payments"][1].clone();
    assert!(pay(&ours, text(&unfinished["payment_request"])).await?.to_string().contains("payment is in transition"));

    old.alice().fail(held.hash).await?;
    old.settle(old.alice(), text(&invoices[1]["payment_request"])).await?;
    lnd.call(&track, Value::Null).await?;
    assert_eq!(import(&from, &from, &macaroon)?["payments_in_flight"], json!([]));
    assert_eq!(tracked.result().await?["status"], "FAILED");
    new.replicas()[0].kill()?;
    new.replicas()[0].start().await?;

    for list in [
        "/v1/invoices",
        "/v1/invoices?pending_only=true",
        "/v1/invoices?reversed=true&num_max_invoices=2",
        "/v1/payments?count_total_payments=true",
    ] {
        assert_eq!(ours.get(list).await?, lnd.get(list).await?, "{list}");
    }
    let settled = format!("/v1/invoice/{}", hash(text(&invoices[0]["payment_request"])));
    assert_eq!(ours.get(&settled).await?, lnd.get(&settled).await?);
    no_figure_is_a_false_zero(&old, &lnd, &settled).await?;
    assert_eq!(Rest::with_role(&to, "read", &["--scope", "shop"])?.get("/v1/invoices").await?["invoices"], json!([]));
    assert!(pay(&ours, &paid).await?.to_string().contains("invoice is already paid"));
    let (status, _) = ours.call("POST /holdfast/v1/payments/invoice", json!({ "invoice": paid })).await?;
    assert_eq!(status, 409);
    let (status, _) = ours.call("POST /v2/invoices/hodl", json!({ "hash": invoices[2]["r_hash"] })).await?;
    assert_eq!(status, 409);
    // This node has no channel, but it may try again what has failed.
    assert_eq!(pay(&ours, text(&unfinished["payment_request"])).await?["result"]["status"], "FAILED");

    let listed = ours.get(PAYMENTS).await?["payments"].to_string();
    assert_eq!(listed.matches(&in_flight).count(), 1, "the new attempt takes the place of the old one");

    // The node's own entries follow, in pages and in streams.
    let added = ours.ok("POST /v1/invoices", json!({ "value": 1000, "memo": "after the move" })).await?;
    let all: Vec<_> = invoices.iter().chain([&added]).map(|it| number(&it["add_index"])).collect();
    assert!(all.is_sorted());
    for (query, expected) in [(format!("index_offset={}", all[1]), &all[2..]), ("reversed=true".into(), &all[2..])] {
        assert_eq!(indexes(&ours.get(&format!("/v1/invoices?num_max_invoices=2&{query}")).await?), expected, "{query}");
    }
    let route = format!("GET /v1/invoices/subscribe?add_index={}&settle_index=1", all[1]);
    let mut stream = ours.open(&route, Value::Null).await?;
    for memo in ["open", "after the move", "settled late"] {
        assert_eq!(stream.result().await?["memo"], memo);
    }
    assert_eq!(ours.get("/holdfast/v1/ledger").await?["entries"], json!([]));

    let client = LnService::start(&old, &to, "lightning", &packages).await?;
    client.call("getInvoices", json!({})).await?;
    let id = hash(text(&invoices[0]["payment_request"])).to_string();
    let imported = client.call("getInvoice", json!({ "id": id })).await?;
    assert_eq!(imported["payments"][0]["created_height"], lnd.get(&settled).await?["htlcs"][0]["accept_height"]);
    Ok(())
}

async fn no_figure_is_a_false_zero(scene: &Scene, rest: &Rest, settled: &str) -> Result<()> {
    let has_uptime = async || {
        let channel = rest.get("/v1/channels").await?["channels"][0].take();
        Ok(Probe::when(number(&channel["uptime"]) > 0, channel.clone(), || channel.to_string()))
    };
    let channel = scene.wait_for("the channel's uptime", PROMPT, has_uptime).await?;
    assert_eq!([&channel["total_satoshis_sent"], &channel["total_satoshis_received"]].map(number), [100_000, 2_000]);
    assert!(number(&channel["num_updates"]) >= 4, "after four HTLCs in turn: {channel}");
    let peer = rest.get("/v1/peers").await?["peers"][0].take();
    assert_eq!([&peer["sat_sent"], &peer["sat_recv"]].map(number), [100_000, 2_000]);
    assert_eq!(rest.get(settled).await?["htlcs"][0]["chan_id"], channel["chan_id"]);
    assert_eq!(number(&rest.get("/v1/payments?count_total_payments=true").await?["total_num_payments"]), 2);
    Ok(())
}

async fn pay(rest: &Rest, invoice: &str) -> Result<Value> {
    Ok(rest.call("POST /v2/router/send", json!({ "payment_request": invoice, "no_inflight_updates": true })).await?.1)
}

fn indexes(page: &Value) -> Vec<i64> {
    page["invoices"].as_array().into_iter().flatten().map(|invoice| number(&invoice["add_index"])).collect()
}
