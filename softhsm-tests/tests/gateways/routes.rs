//! LND's route calls. These run in the scene of [`node_calls`](super::node_calls), once alice has a channel to bob.

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_local::{Counterparty, Gateway, Probe};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number, text},
    secret,
};
use ldk_node::lightning_invoice::Bolt11Invoice;
use serde_json::{Value, json};

use super::tracking::{self, hash, track};

pub const SEND: &str = "POST /v2/router/route/send";

pub async fn clients_choose_their_routes(scene: &Scene, gateway: &Gateway) -> Result<()> {
    let admin = Rest::with_role(gateway, "admin", &[])?;
    let graph = admin.get("/v1/graph?include_unannounced=true").await?;
    assert_eq!(["nodes", "edges"].map(|list| graph[list].as_array().map(Vec::len)), [Some(3); 2], "{graph}");
    failures_name_their_hop_and_are_remembered(scene, &admin).await?;
    parts_add_up_through_a_takeover(scene, gateway).await
}

async fn failures_name_their_hop_and_are_remembered(scene: &Scene, rest: &Rest) -> Result<()> {
    let (alice, bob) = (scene.alice(), scene.bob());
    let (query, invoice) = (format!("POST /v1/graph/routes/{}/7000", bob.node_id()), bob.invoice(7_000_000, "").await?);
    let detour = json!({ "last_hop_pubkey": key(alice), "use_mission_control": true });
    let (found, request) =
        (rest.ok(&query, detour.clone()).await?, part(rest, &[alice, bob], &invoice, 7_000_000).await?);
    assert_eq!(found["routes"][0]["hops"][0], request["route"]["hops"][0]);

    let probe = json!({ "payment_hash": BASE64_STANDARD.encode(secret().1), "route": found["routes"][0] });
    let arrived = json!({ "code": "INCORRECT_OR_UNKNOWN_PAYMENT_DETAILS", "failure_source_index": 2 });
    assert_eq!(rest.ok(SEND, probe).await?["failure"], arrived);
    let probed = rest.ok(&query, detour.clone()).await?;
    let (mut stingy, refused) = (request.clone(), json!({ "code": "FEE_INSUFFICIENT", "failure_source_index": 1 }));
    stingy["route"]["total_amt_msat"] = 7_000_000.into();
    assert_eq!(rest.ok(SEND, stingy).await?["failure"], refused);
    let tracked = &rest.ok(&track(&invoice), Value::Null).await?["result"];
    assert_eq!((text(&tracked["status"]), &tracked["htlcs"][0]["failure"]), ("FAILED", &refused));

    assert_eq!(rest.call(&query, detour.clone()).await?.1["message"], "unable to find a path to destination");
    rest.ok("POST /v2/router/mc/reset", json!({})).await?;
    let forgotten = rest.ok(&query, detour).await?;
    assert!(forgotten["success_prob"].as_f64() < probed["success_prob"].as_f64(), "{forgotten} after {probed}");
    for (field, value) in
        [("/total_amt_msat", 1), ("/total_time_lock", 1), ("/total_time_lock", 9999), ("/hops/0/chan_id", 0)]
    {
        let mut wrong = request.clone();
        *wrong["route"].pointer_mut(field).context(field)? = value.into();
        assert_eq!(rest.call(SEND, wrong).await?.0, 400, "{field}");
    }
    assert_eq!(rest.ok(SEND, request.clone()).await?["status"], "SUCCEEDED");
    assert_eq!(rest.call(SEND, request).await?.1["message"], "invoice is already paid");

    let [preimage, payment_hash] = <[_; 2]>::from(secret()).map(|bytes| BASE64_STANDARD.encode(bytes));
    let mut keysend = json!({ "payment_hash": payment_hash, "route": found["routes"][0] });
    keysend["route"]["hops"][1]["custom_records"] = json!({ "5482373484": preimage });
    let sent = rest.ok(SEND, keysend).await?;
    assert_eq!(sent["preimage"], preimage, "{sent}");

    // Bob takes only 200,000 sat at once from us.
    let request = json!({ "payment_request": bob.invoice(230_000_000, "").await? });
    let estimate = rest.ok("POST /v2/router/route/estimatefee", request).await?;
    assert_eq!(estimate["routing_fee_msat"], found["routes"][0]["total_fees_msat"], "{estimate}");
    Ok(())
}

/// The signers have no allowance, so the orders must cover all parts.
async fn parts_add_up_through_a_takeover(scene: &Scene, gateway: &Gateway) -> Result<()> {
    let (alice, bob, day) = (scene.alice(), scene.bob(), tracking::today());
    let rest = Rest::with_role(gateway, "spend", &["--max-daily", "10000sat"])?;
    let small = Rest::with_role(gateway, "spend", &["--max-payment", "5000sat"])?;
    let invoice = bob.invoice(9_000_000, "in thirds").await?;
    let third = part(&rest, &[alice, bob], &invoice, 3_000_000).await?;
    let (whole, mut stingy) = (part(&rest, &[alice, bob], &invoice, 9_000_000).await?, third.clone());
    stingy["route"]["total_amt_msat"] = 3_000_000.into();
    scene.in_flight(0).await?;
    let (first, (second, last)) = tokio::try_join!(small.ok(SEND, third.clone()), async {
        one_has_left(scene).await?;
        assert_eq!(small.call(SEND, third.clone()).await?.0, 403);
        assert_eq!(rest.call(SEND, whole).await?.1["message"], "payment is in transition");
        let mut foreign = third.clone();
        foreign["route"]["hops"][1]["mpp_record"]["payment_addr"] = BASE64_STANDARD.encode([7; 32]).into();
        let scoped = Rest::with_role(gateway, "spend", &["--scope", "other"])?;
        assert_eq!([rest.call(SEND, foreign).await?.0, scoped.call(SEND, third.clone()).await?.0], [409; 2]);
        assert_eq!(rest.ok(SEND, stingy).await?["status"], "FAILED");
        assert_eq!(rest.open(&track(&invoice), Value::Null).await?.result().await?["status"], "IN_FLIGHT");
        scene.take_over().await?;
        tokio::try_join!(rest.ok(SEND, third.clone()), rest.ok(SEND, third.clone()))
    })?;
    assert_eq!([&first, &second, &last].map(|it| text(&it["status"])), ["SUCCEEDED"; 3]);
    let is_paid = async || Ok(Probe::when(bob.received_msat(hash(&invoice)) == [9_000_000], (), String::new));
    scene.wait_for("bob to be paid once", PROMPT, is_paid).await?;
    let (paid, fee_msat) = (rest.ok(&track(&invoice), Value::Null).await?, number(&third["route"]["total_fees_msat"]));
    assert_eq!(["value_msat", "fee_msat"].map(|sum| number(&paid["result"][sum])), [9_000_000, 3 * fee_msat]);
    let booked = "SELECT amount_msat FROM holdfast_public.payment_attempts WHERE payment_id = $1";
    let booked = scene.postgres().client().await?.query(booked, &[&hash(&invoice).to_string()]).await?;
    assert_eq!(booked.iter().map(|row| row.get(0)).collect::<Vec<i64>>(), [9_000_000]);
    tracking::budget_is(scene, &rest, 4_000_000 - 2 * fee_msat.unsigned_abs(), day).await
}

/// The request that sends a part of an invoice through these nodes.
pub async fn part(rest: &Rest, nodes: &[&Counterparty], invoice: &str, msat: u64) -> Result<Value> {
    let (parsed, keys): (Bolt11Invoice, Vec<_>) = (invoice.parse().unwrap(), nodes.iter().copied().map(key).collect());
    let payment_addr = BASE64_STANDARD.encode(parsed.payment_secret().0);
    let request = json!({ "amt_msat": msat, "hop_pubkeys": keys, "payment_addr": payment_addr });
    let mut route = rest.ok("POST /v2/router/route", request).await?["route"].take();
    route["hops"][nodes.len() - 1]["mpp_record"]["total_amt_msat"] = parsed.amount_milli_satoshis().into();
    Ok(json!({ "payment_hash": BASE64_STANDARD.encode(hash(invoice).0), "route": route }))
}

pub async fn one_has_left(scene: &Scene) -> Result<()> {
    let has_left =
        async || Ok(Probe::when(scene.channel_with(scene.alice()).await?.pending_htlc_count == 1, (), String::new));
    scene.wait_for("an HTLC to alice", PROMPT, has_left).await
}

fn key(node: &Counterparty) -> String {
    BASE64_STANDARD.encode(node.node_id().serialize())
}
