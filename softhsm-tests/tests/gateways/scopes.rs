//! Tokens with different scopes share the node's money, and nothing that they create.

use anyhow::Result;
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::{Address, Amount, Network};
use holdfast_local::{Gateway, Probe};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Lines, Rest, text},
    secret,
};
use serde_json::{Value, json};

pub async fn clients_are_kept_apart(scene: &Scene, gateway: &Gateway) -> Result<()> {
    let scoped = |scope| Rest::with_role(gateway, "spend", &["--scope", scope]);
    let (shop, successor, mint) = (scoped("shop")?, scoped("shop")?, scoped("mint")?);
    let whole = Rest::with_role(gateway, "spend", &[])?;
    assert!(gateway.token("admin", &["--scope", "shop"]).is_err());
    let mut events =
        mint.open("GET /holdfast/v1/events?topics=EVENT_TOPIC_PAYMENT&topics=EVENT_TOPIC_DEPOSIT", Value::Null).await?;

    let mut addresses = Vec::new();
    for rest in [&shop, &successor, &mint, &whole] {
        let new = rest.ok("POST /holdfast/v1/wallet/addresses", json!({ "idempotency_key": "user-17" })).await?;
        addresses.push(text(&new["address"]).to_owned());
    }
    assert!(addresses[0] == addresses[1] && addresses[1] != addresses[2] && !addresses[..3].contains(&addresses[3]));
    let (label, route) = (json!({ "reference": addresses[0], "label": "user-17" }), "POST /holdfast/v1/wallet/labels");
    assert_eq!([mint.call(route, label.clone()).await?.0, shop.call(route, label).await?.0], [404, 200]);

    only_its_owner_ends_a_held_payment(scene, &shop, &successor, &mint).await?;
    let offer = shop.ok("POST /holdfast/v1/offers", json!({ "description": "tips" })).await?;
    assert_eq!(
        mint.call(&format!("POST /holdfast/v1/offers/{}/disable", text(&offer["offer_id"])), json!({})).await?.0,
        404
    );

    // The longest key has no room for the scope.
    let (key, mut hashes) = ("k".repeat(256), Vec::new());
    for rest in [&shop, &successor, &mint] {
        let request =
            json!({ "node_id": scene.alice().node_id().to_string(), "amount_msat": 9000, "idempotency_key": key });
        let paid = rest.ok("POST /holdfast/v1/payments/keysend", request).await?;
        let found = rest.get(&format!("/holdfast/v1/payment?idempotency_key={key}")).await?;
        assert_eq!((&found["payment_id"], text(&found["status"])), (&paid["payment_id"], "PAYMENT_STATUS_SUCCEEDED"));
        hashes.push(text(&paid["payment_id"]).to_owned());
    }
    assert!(hashes[0] == hashes[1] && hashes[1] != hashes[2]);
    let foreign = format!("/holdfast/v1/payment?payment_id={}", hashes[0]);
    for path in [foreign.as_str(), "/holdfast/v1/ledger", "/v1/channels/backup"] {
        assert_eq!(mint.call(&format!("GET {path}"), Value::Null).await?.0, 403, "{path}");
        whole.get(path).await?;
    }
    for (path, lengths) in [
        ("/v1/invoices", [1, 0]),
        ("/v1/payments", [1, 1]),
        ("/holdfast/v1/invoices", [1, 0]),
        ("/holdfast/v1/payments", [2, 2]),
        ("/holdfast/v1/offers", [1, 0]),
        ("/holdfast/v1/wallet/addresses", [1, 1]),
        ("/holdfast/v1/wallet/labels", [1, 0]),
    ] {
        let (lists, items) = ([successor.get(path).await?, mint.get(path).await?], path.rsplit('/').next().unwrap());
        assert_eq!(lists.each_ref().map(|list| list[items].as_array().unwrap().len()), lengths, "{path}: {lists:?}");
    }

    let invoice = scene.alice().invoice(9000, "more than the token allows").await?;
    let limited = Rest::with_role(gateway, "spend", &["--scope", "shop", "--max-payment", "1sat"])?;
    assert_eq!(limited.call("POST /v2/router/send", json!({ "payment_request": invoice })).await?.0, 403);
    let path = format!("/holdfast/v1/payment?payment_id={}", super::tracking::hash(&invoice));
    assert_eq!(shop.get(&path).await?["status"], "PAYMENT_STATUS_FAILED");
    // The shop would otherwise see another client's success as its own.
    let retry = json!({ "payment_request": invoice });
    for other in [&mint, &whole] {
        assert_eq!(other.call("POST /v2/router/send", retry.clone()).await?.0, 400);
    }
    assert_eq!(mint.call(&format!("GET {path}"), Value::Null).await?.0, 404);
    assert_eq!(successor.ok("POST /v2/router/send", retry).await?["result"]["status"], "SUCCEEDED");

    // The client has paid before it had a scope, and must not hear that nothing was begun.
    let request = json!({ "payment_request": scene.alice().invoice(9000, "paid before").await? });
    whole.ok("POST /v2/router/send", request.clone()).await?;
    assert_eq!(mint.call("POST /v2/router/send", request).await?.0, 409);

    for address in &addresses[1..3] {
        let address = address.parse::<Address<_>>()?.require_network(Network::Regtest)?;
        scene.bitcoind().pay(&[(address, Amount::from_sat(30_000))]).await?;
        scene.mine(1).await?;
    }
    let heard = until_deposit(&mut events).await?;
    assert!(heard.contains(&hashes[2]) && heard.contains(&addresses[2]), "{heard}");
    assert!(!heard.contains(&hashes[0]) && !heard.contains("INBOUND"), "{heard}");
    let listed = mint.get("/v2/wallet/addresses").await?["account_with_addresses"][0]["addresses"].take();
    assert_eq!(listed, json!([{ "address": addresses[2], "is_internal": false, "balance": "30000" }]));
    a_withdrawal_stays_its_owners(scene, &shop, &mint, &whole).await
}

async fn a_withdrawal_stays_its_owners(scene: &Scene, shop: &Rest, mint: &Rest, whole: &Rest) -> Result<()> {
    let address = scene.alice().new_address().await?.to_string();
    let request = json!({ "addr": address, "amount": 20_000, "sat_per_vbyte": 2, "label": "for carol" });
    let mut txid = text(&shop.ok("POST /v1/transactions", request).await?["txid"]).to_owned();
    for (rest, rate) in [(whole, 5), (shop, 9)] {
        scene.unconfirmed(txid.parse()?).await?;
        let bump = json!({ "outpoint": { "txid_str": txid }, "sat_per_vbyte": rate });
        assert_eq!(mint.call("POST /v2/wallet/bumpfee", bump.clone()).await?.0, 404);
        txid = text(&rest.ok("POST /v2/wallet/bumpfee", bump).await?["status"]).replace("replaced by ", "");
    }
    scene.confirm(&[txid.parse()?]).await?;
    for path in ["/v1/transactions", "/holdfast/v1/wallet/utxos"] {
        for (rest, sees_label) in [(shop, true), (whole, true), (mint, false)] {
            let list = rest.get(path).await?.to_string();
            assert!(list.contains(&txid) && list.contains("for carol") == sees_label, "{path}: {list}");
        }
    }
    Ok(())
}

async fn only_its_owner_ends_a_held_payment(scene: &Scene, shop: &Rest, successor: &Rest, mint: &Rest) -> Result<()> {
    let (preimage, hash) = secret();
    // An attempt to pay the hash must not make the mint an owner.
    let details = json!({ "node_id": scene.alice().node_id().to_string(), "payment_hash": hex::encode(hash), "payment_secret": hex::encode(hash) });
    mint.ok("POST /holdfast/v1/payments/invoice", json!({ "details": details, "amount_msat": 5000 })).await?;
    scene.in_flight(0).await?;

    let invoice =
        shop.ok("POST /v2/invoices/hodl", json!({ "hash": BASE64_STANDARD.encode(hash), "value": 700 })).await?;
    scene.bob().pay(text(&invoice["payment_request"])).await?;
    let (path, settle) =
        (format!("/v1/invoice/{}", hex::encode(hash)), json!({ "preimage": BASE64_STANDARD.encode(preimage) }));
    let is_held = async || Ok(Probe::when(shop.get(&path).await?["state"] == "ACCEPTED", (), String::new));
    scene.wait_for("bob's payment", PROMPT, is_held).await?;
    for (route, body) in [
        (format!("GET {path}"), Value::Null),
        ("POST /v2/invoices/settle".into(), settle.clone()),
        ("POST /v2/invoices/cancel".into(), json!({ "payment_hash": BASE64_STANDARD.encode(hash) })),
        (
            format!("POST /holdfast/v1/invoices/{}/settle", hex::encode(hash)),
            json!({ "preimage": hex::encode(preimage) }),
        ),
    ] {
        assert_eq!(mint.call(&route, body).await?.0, 404, "{route}");
    }
    assert_eq!(shop.get(&path).await?["state"], "ACCEPTED");
    successor.ok("POST /v2/invoices/settle", settle).await?;
    assert_eq!(shop.get(&path).await?["state"], "SETTLED");
    Ok(())
}

/// All events through the first deposit.
async fn until_deposit(events: &mut Lines) -> Result<String> {
    let mut heard = String::new();
    while !heard.contains("EVENT_TOPIC_DEPOSIT") {
        heard += &events.data().await?.to_string();
    }
    Ok(heard)
}
