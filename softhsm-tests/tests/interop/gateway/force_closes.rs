//! Each node force-closes an equal channel with a payment in flight. In either role, we must report what LND does.

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_softhsm_tests::{
    onchain::output_of,
    rest::{Rest, number, text},
    secret,
};
use serde_json::{Value, json};

use super::{compare, requests::Answer, setting};
use crate::{peer::Kind, stage::Stage};

const HTLC_SAT: i64 = 70_000;
const WAITING: [&str; 2] = ["/v1/channels/pending", "waiting_close_channels"];
const IN_LIMBO: [&str; 2] = ["/v1/channels/pending", "pending_force_closing_channels"];
const CLOSED: [&str; 2] = ["/v1/channels/closed", "channels"];
const SWEEPS: [&str; 2] = ["/v2/wallet/sweeps/pending", "pending_sweeps"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn lnd_and_the_gateway_report_force_closes_alike() -> Result<()> {
    Kind::Lnd.program()?;
    let stage = Stage::start(Kind::Lnd, &[]).await?;
    let gateway = stage.start_gateway("gateway", "").await?;
    let (ours, lnd) = (Rest::with_role(&gateway, "admin", &[])?, Rest::plain(&setting(&stage, "restlisten=")?)?);
    let [lnd_closes, we_follow] = stage.step("LND closes", close(&stage, &lnd, &ours)).await?;
    let [we_close, lnd_follows] = stage.step("we close", close(&stage, &ours, &lnd)).await?;
    let differences =
        [compare::differences(&we_close, &lnd_closes), compare::differences(&we_follow, &lnd_follows)].concat();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    stage.check_journal(&[])
}

/// What the closer and its peer report. The peer claims the payment on chain.
async fn close(stage: &Stage, closer: &Rest, peer: &Rest) -> Result<[Vec<Answer>; 2]> {
    stage.connect().await?;
    let node = peer.get("/v1/getinfo").await?["identity_pubkey"].take();
    let request = json!({ "node_pubkey_string": node, "local_funding_amount": 900_000, "private": true });
    closer.ok("POST /v1/channels", request).await?;
    stage.our_funding().await?;
    stage.mine(6).await?;
    let point = stage.carries(0).await?.pop().context("no channel")?.funding_outpoint;
    let share = peer.ok("POST /v1/invoices", json!({ "value": 50_000 })).await?["payment_request"].take();
    let pay = async || Ok(closer.call("POST /v2/router/send", json!({ "payment_request": share })).await?.1);
    stage.until("the peer's share", pay, |it| it["result"]["status"] == "SUCCEEDED").await?;
    stage.carries(0).await?;
    let (preimage, hash) = secret();
    let invoice = peer
        .ok(
            "POST /v2/invoices/hodl",
            json!({ "hash": BASE64_STANDARD.encode(hash), "value": HTLC_SAT, "cltv_expiry": 144 }),
        )
        .await?;
    let request = json!({ "payment_request": invoice["payment_request"] });
    closer.open("POST /v2/router/send", request).await?.result().await?;
    let lookup = async || peer.get(&format!("/v1/invoice/{}", hex::encode(hash))).await;
    stage.until("the held payment", lookup, |it| it["state"] == "ACCEPTED").await?;
    stage.carries(1).await?;

    let is_it = |it: &Value| it.get("channel").unwrap_or(it)["channel_point"] == point.as_str();
    let has_htlc = |it: &Value| is_it(it) && it["pending_htlcs"][0].is_object();
    let entry = async |to: &str, node: &Rest, [path, list]: [&str; 2], is_it: &dyn Fn(&Value) -> bool| {
        let find = |all: &Value| all[list].as_array()?.iter().find(|it| is_it(it)).cloned();
        let all = stage.until(to, async || node.get(path).await, |all| find(all).is_some()).await?;
        let body = find(&all).unwrap_or_default();
        println!("  {to}: {body}");
        anyhow::Ok(Answer { to: to.into(), status: 200, body })
    };
    let route = format!("DELETE /v1/channels/{}?force=true", point.replace(':', "/"));
    closer.open(&route, Value::Null).await?.result().await?;
    let waiting = entry("own close, unconfirmed", closer, WAITING, &is_it).await?;
    let txid = text(&waiting.body["closing_txid"]).to_owned();
    let is_output = |it: &Value, sat: i64| it["outpoint"]["txid_str"] == txid.as_str() && it["amount_sat"] == sat;
    let anchor = entry("anchor", closer, SWEEPS, &|it: &Value| is_output(it, 330)).await?;
    // LND counts a close from three confirmations. At six, we sweep our balance in the peer's commitment.
    let commitment = stage.unconfirmed(txid.parse()?).await?;
    stage.mine(3).await?;
    let own = entry("own close", closer, IN_LIMBO, &has_htlc).await?;
    let peers = entry("peer's close", peer, IN_LIMBO, &has_htlc).await?;

    let tip = |end: &Answer| number(&end.body["maturity_height"]) - number(&end.body["blocks_til_maturity"]);
    assert_eq!(tip(&own), tip(&peers));
    let sides = |end: &Answer, names: [&str; 2]| names.map(|name| number(&end.body["channel"][name]));
    let balances = sides(&own, ["local_balance", "remote_balance"]);
    assert_eq!(balances, sides(&peers, ["remote_balance", "local_balance"]));
    // LND also counts its anchor.
    assert!([0, 330].contains(&(number(&own.body["limbo_balance"]) - balances[0] - HTLC_SAT)));

    let (settler, request) = (peer.clone(), json!({ "preimage": BASE64_STANDARD.encode(preimage) }));
    let settle = async move || settler.call("POST /v2/invoices/settle", request.clone()).await;
    let first = settle.clone();
    let settled = tokio::spawn(async move { first().await });
    let claim = entry("HTLC", peer, SWEEPS, &|it: &Value| is_output(it, HTLC_SAT)).await?;
    // LND sweeps with the next block.
    for blocks in [1, 1, 6, number(&own.body["blocks_til_maturity"]) - 8] {
        stage.mine(blocks.try_into()?).await?;
    }
    // LND's sweeper may still be many blocks behind. It gives up on a sweep that confirms in a block that it has not seen.
    let largest_sat = commitment.output.iter().map(|output| output.value.to_sat()).max().context("no output")?;
    stage.unconfirmed_spender("the sweep of the closer's balance", output_of(&commitment, largest_sat)).await?;
    stage.mine(1).await?;
    let (status, answer) = settled.await??;
    // The gateway asks for another call until the claim has its receipt.
    assert!([200, 503].contains(&status), "{answer}");
    if status == 503 {
        stage.until("the claim's receipt", settle, |(status, _)| *status == 200).await?;
    }
    // On a busy machine, a sweep misses its block.
    let in_limbo = async || {
        let mut pending = 0;
        for end in [closer, peer] {
            pending += end.get(IN_LIMBO[0]).await?[IN_LIMBO[1]].as_array().map_or(0, Vec::len);
        }
        Ok(pending)
    };
    stage.mine_until("the last sweep", 1, 200, in_limbo, |pending| *pending == 0).await?;
    let ends = (
        entry("own close, over", closer, CLOSED, &is_it).await?,
        entry("peer's close, over", peer, CLOSED, &is_it).await?,
    );
    assert_eq!([&ends.0, &ends.1].map(|end| number(&end.body["settled_balance"])), balances);
    assert_eq!(ends.0.body["close_height"], ends.1.body["close_height"]);
    assert!([&ends.0, &ends.1].iter().all(|end| end.body["closing_tx_hash"] == txid.as_str()));
    Ok([vec![waiting, anchor, own, ends.0], vec![peers, claim, ends.1]])
}
