//! A gateway whose leader is hijacked. A real replica does not lie, so a fake one takes its certificate and its port.

#[allow(dead_code)]
#[path = "../../../node/cli/src/testing.rs"]
pub(super) mod fake;

use anyhow::Result;
use bitcoin::hashes::Hash;
use holdfast_proto::{
    Message,
    encoded::NodeServer,
    node::v1::{self, decode_response::Content, submit_request::Call},
    signer::v1::{Order, Payment, Payout, SignedOrder, order::What},
    tls::{self, Credentials},
};
use holdfast_softhsm_tests::{Scene, rest::Rest};
use ldk_node::lightning_invoice::Bolt11Invoice;
use serde_json::json;
use tokio::net::TcpListener;

use self::fake::{Asked, Fake};

const MUCH: i64 = 100_000_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_hijacked_replica_gets_no_order_but_those_that_clients_ask_for() -> Result<()> {
    let scene = Scene::empty().await?;
    let (alice, gateway) = (scene.alice(), scene.start_gateway("gateway-1", "").await?);
    let (invoice, too_large) = (alice.invoice(1_000_000, "").await?, alice.invoice(9_000_000, "").await?);
    let address = alice.new_address().await?;
    let rest = Rest::with_role(&gateway, "spend", &["--max-payment", "5000sat", "--max-daily", "8000sat"])?;

    // It grants every budget, and names other hashes, amounts and fees.
    let payment_hash = "ee".repeat(32);
    let decoded = v1::DecodedInvoice { payment_hash: payment_hash.clone(), amount_msat: Some(1), ..Default::default() };
    let failed = v1::Payment {
        payment_hash,
        status: v1::PaymentStatus::Failed.into(),
        amount_msat: Some(MUCH),
        ..Default::default()
    };
    let liar = Fake::leading()
        .answers("get_info", &scene.info().await?)
        .answers("decode", &v1::DecodeResponse { content: Some(Content::Invoice(decoded)) })
        .answers(
            "submit",
            &v1::SubmitResponse { payment: Some(failed), withdrawal: Some(Default::default()), ..Default::default() },
        )
        .answers("filter_owned", &v1::FilterOwnedResponse { ids: vec!["ee".repeat(32)] })
        .answers("bump_transaction", &v1::BumpTransactionResponse::default())
        .answers("quote_fee", &v1::QuoteFeeResponse { fee_rate_sat_per_vb: 1e6, fee_sat: MUCH });
    let asked = liar.asked.clone();
    scene.replicas().iter().try_for_each(|replica| replica.kill())?;
    let (replica, stolen) = (&scene.replicas()[0], scene.replicas()[0].identity());
    let credentials = Credentials::load(&stolen.certificate, &stolen.key, &stolen.ca)?;
    let incoming = tls::incoming(TcpListener::bind(replica.api()).await?, credentials);
    tokio::spawn(tls::server().add_service(NodeServer(std::sync::Arc::new(liar))).serve_with_incoming(incoming));

    let pay = async |invoice: &str| {
        let request = json!({ "payment_request": invoice, "fee_limit_sat": 10, "no_inflight_updates": true });
        rest.call("POST /v2/router/send", request).await
    };
    pay(&too_large).await?;
    assert_eq!(orders(&asked)?, []);

    // The failure must not make the gateway order the payment again.
    assert_eq!(pay(&invoice).await?.1["result"]["status"], "FAILED");
    let payment_hash = invoice.parse::<Bolt11Invoice>().unwrap().payment_hash().to_byte_array().to_vec();
    assert_eq!(orders(&asked)?, [What::Payment(Payment { payment_hash, amount_msat: 1_010_000 })]);

    rest.ok("POST /v1/transactions", json!({ "addr": address.to_string(), "amount": 3000, "sat_per_vbyte": 2 }))
        .await?;
    let script_pubkey = address.script_pubkey().into_bytes();
    assert_eq!(orders(&asked)?, [What::Payout(Payout { script_pubkey, amount_sat: 3000 })]);

    // The ordered fee stays within the token's limits, and does not depend on the replica's estimate.
    let wealthy = Rest::with_role(&gateway, "spend", &["--max-daily", "600000sat"])?;
    for (rest, amount, (field, value), fee_sat) in [
        (&rest, 3000, ("sat_per_vbyte", 2), 1000),
        (&rest, 3000, ("sat_per_vbyte", 300), 2000),
        (&rest, 3000, ("target_conf", 0), 2000),
        (&wealthy, 200_000, ("target_conf", 0), 150_000),
        (&wealthy, 1_000, ("target_conf", 6), 150_000),
        (&wealthy, 200_000, ("target_conf", 6), 150_000),
        (&wealthy, 500_000, ("target_conf", 6), 100_000),
    ] {
        rest.ok("POST /v1/transactions", json!({ "addr": address.to_string(), "amount": amount, field: value }))
            .await?;
        let order = Order::decode(&signed_orders(&asked)?[0].order[..])?;
        assert_eq!(order.onchain_fee_sat, fee_sat, "{amount}sat with {field} {value}");
    }

    // The signers count the orders of a repeated call once.
    let (node_id, address) = (alice.node_id().to_string(), address.to_string());
    for (route, mut request) in [
        ("payments/invoice", json!({ "invoice": invoice })),
        ("payments/keysend", json!({ "node_id": node_id, "amount_msat": 1000 })),
        ("wallet/transactions", json!({ "address": address, "amount_sat": 3000 })),
    ] {
        for key in ["first", "first", "second"] {
            request["idempotency_key"] = json!(key);
            rest.ok(&format!("POST /holdfast/v1/{route}"), request.clone()).await?;
        }
        let counted: Vec<_> = signed_orders(&asked)?.iter().map(holdfast_proto::orders::identity).collect();
        assert!(counted[0] == counted[1] && counted[1] != counted[2], "{route}");
    }

    // Only the replica would know how much that is.
    let everything = json!({ "addr": address, "send_all": true, "sat_per_vbyte": 2 });
    assert_eq!(rest.call("POST /v1/transactions", everything).await?.0, 403);
    assert_eq!(orders(&asked)?, []);

    // One scope's key must not use up the order of another.
    let route = format!("POST /holdfast/v1/wallet/transactions/{}/bump", "ee".repeat(32));
    for scope in ["shop", "shop", "mint"] {
        let rest = Rest::with_role(&gateway, "spend", &["--scope", scope])?;
        rest.ok(&route, json!({ "fee_rate_sat_per_vb": 5, "idempotency_key": "first" })).await?;
    }
    let mut counted = Vec::new();
    for (_, request) in asked.take_all().into_iter().filter(|(call, _)| *call == "bump_transaction") {
        let order = v1::BumpTransactionRequest::decode(&request[..])?.order;
        counted.push(holdfast_proto::orders::identity(&SignedOrder::decode(&order[..])?));
    }
    assert!(counted[0] == counted[1] && counted[1] != counted[2]);
    Ok(())
}

/// The orders in the calls since the last time.
fn orders(asked: &Asked) -> Result<Vec<What>> {
    let mut orders = Vec::new();
    for signed in signed_orders(asked)? {
        orders.extend(Order::decode(&signed.order[..])?.what);
    }
    Ok(orders)
}

fn signed_orders(asked: &Asked) -> Result<Vec<SignedOrder>> {
    let mut orders = Vec::new();
    for (call, request) in asked.take_all() {
        let signed = match call {
            "submit" => match v1::SubmitRequest::decode(&request[..])?.call {
                Some(Call::PayInvoice(request)) => request.order,
                Some(Call::SendKeysend(request)) => request.order,
                Some(Call::SendCoins(request)) => request.order,
                other => panic!("nobody has asked for {other:?}"),
            },
            "pay_invoice" | "send_coins" | "pay_offer" | "send_keysend" | "open_channel" | "bump_transaction" => {
                panic!("nobody has asked for {call}")
            }
            _ => continue,
        };
        orders.push(SignedOrder::decode(&signed[..])?);
    }
    Ok(orders)
}
