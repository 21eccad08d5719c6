//! The route calls beside LND's, and an invoice that both nodes pay together.

use anyhow::Result;
use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{rest::Rest, secret};
use ldk_node::{lightning_invoice::Bolt11Invoice, lightning_types::payment::PaymentHash};
use serde_json::{Value, json};

use super::{compare, requests::Answer, setting};
use crate::{
    peer::Kind,
    stage::{Side, Stage},
};

const SEND: &str = "POST /v2/router/route/send";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn lnd_and_the_gateway_share_a_payment() -> Result<()> {
    Kind::Lnd.program()?;
    let stage = Stage::start(Kind::Lnd, &["alice"]).await?;
    let (alice, gateway) = (stage.counterparty("alice"), stage.start_gateway("gateway", "").await?);
    let (ours, lnd) = (Rest::with_role(&gateway, "spend", &[])?, Rest::plain(&setting(&stage, "restlisten=")?)?);
    stage.open_as(Side::Ours, v1::OpenChannelRequest { announce: true, ..Default::default() }).await?;
    stage.we_know(&stage.open_beyond(alice, true).await?).await?;

    let payee = alice.node_id().to_string();
    let differences = compare::differences(&probe(&ours, &stage.peer_id).await?, &probe(&lnd, &payee).await?);

    let invoice: Bolt11Invoice = alice.invoice(9_000_000, "shared").await?.parse().unwrap();
    let hash = PaymentHash(*invoice.payment_hash().as_ref());
    let pay = async |node: &Rest, sat: u64| {
        let mut route = node.get(&format!("/v1/graph/routes/{payee}/{sat}")).await?["routes"][0].take();
        let payment_addr = BASE64_STANDARD.encode(invoice.payment_secret().0);
        let last = route["hops"].as_array().map_or(0, |hops| hops.len() - 1);
        route["hops"][last]["mpp_record"] = json!({ "payment_addr": payment_addr, "total_amt_msat": 9_000_000 });
        node.ok(SEND, json!({ "payment_hash": BASE64_STANDARD.encode(hash.0), "route": route })).await
    };
    let (our_part, its_part) = tokio::try_join!(pay(&ours, 2000), async {
        stage.carries(1).await?;
        stage.take_over().await?;
        pay(&lnd, 7000).await
    })?;
    assert!(our_part["status"] == "SUCCEEDED" && our_part["preimage"] == its_part["preimage"], "{our_part} {its_part}");
    assert_eq!(stage.ended(&hash.to_string()).await?.amount_msat, Some(2_000_000));
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    stage.ledger_is_equal().await?;
    stage.check_journal(&[])
}

/// The answers of a node that probes one of its peers.
async fn probe(node: &Rest, peer: &str) -> Result<Vec<Answer>> {
    let ask = async |route: &str, body: Value| {
        let (status, body) = node.call(route, body).await?;
        anyhow::Ok(Answer { to: route.into(), status, body })
    };
    let (key, unknown) = (BASE64_STANDARD.encode(hex::decode(peer)?), BASE64_STANDARD.encode(secret().1));
    let built = ask("POST /v2/router/route", json!({ "amt_msat": 5_000_000, "hop_pubkeys": [key] })).await?;
    // LND adds this record only for a node whose announcement it has.
    let mut route = built.body["route"].clone();
    route["hops"][0]["mpp_record"] = json!({ "payment_addr": unknown, "total_amt_msat": 5_000_000 });
    Ok(vec![
        ask(&format!("GET /v1/graph/routes/{peer}/5000"), Value::Null).await?,
        ask(&format!("POST /v1/graph/routes/{peer}/5000"), json!({ "last_hop_pubkey": key })).await?,
        ask("POST /v2/router/route/estimatefee", json!({ "dest": key, "amt_sat": 5000 })).await?,
        ask(SEND, json!({ "payment_hash": unknown, "route": route })).await?,
        built,
    ])
}
