//! A caller's slip moves no money, no paid request is told to refund, and a program can follow each request by its key.

use anyhow::Result;
use bitcoin::{Address, Amount, Network, Script};
use holdfast_local::Deployment;
use holdfast_proto::node::v1::{self, node_client::NodeClient};
use holdfast_softhsm_tests::{
    Scene,
    rest::{Lines, PAYING_ROUTES, Rest, number, text},
};
use serde_json::{Value, json};

const SEND: &str = "POST /holdfast/v1/wallet/transactions";
const PAY: &str = "POST /holdfast/v1/payments/invoice";

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_withdrawal_needs_its_amount_and_can_be_followed_by_its_key() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(2).counterparties(&[]).durable(false)).await?;
    scene.fund_all(1, Amount::from_sat(1_000_000)).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let whole = Rest::with_role(&gateway, "spend", &[])?;
    let shop = Rest::with_role(&gateway, "spend", &["--scope", "shop"])?;
    let limited = Rest::with_role(&gateway, "spend", &["--max-payment", "1000sat"])?;
    nothing_is_sent_under_a_key_that_would_be_ignored(&whole).await?;
    nothing_is_sent_without_a_clear_key(&scene, &whole, &shop).await?;
    nothing_is_sent_without_an_amount(&scene, &whole).await?;
    let payouts = vec![json!({ "address": payee(0), "amount_sat": 1000 }); 9000];
    let long = json!({ "address": payee(1), "amount_sat": 1000, "more_payouts": payouts, "idempotency_key": "long" });
    assert_eq!(whole.call(SEND, long).await?.1["field"], "more_payouts");

    let mut events = shop.open("GET /holdfast/v1/events?topics=EVENT_TOPIC_WITHDRAWAL", Value::Null).await?;
    let [one, other] = [(1, 30_000), (2, 40_000)].map(|(to, sat)| json!({ "address": payee(to), "amount_sat": sat }));
    let batch = |first: &Value, second: &Value| {
        let mut request = first.clone();
        request["more_payouts"] = json!([second]);
        request["idempotency_key"] = json!("batch");
        request
    };
    let sent = whole.ok(SEND, batch(&one, &other)).await?;
    let (_, reversed) = whole.call(SEND, batch(&other, &one)).await?;
    assert_eq!(cause(&reversed), ["INTERNAL", "key-in-use"]);
    assert!(text(&reversed["message"]).contains(text(&sent["txid"])), "{reversed}");
    let own = shop.ok(SEND, json!({ "address": payee(3), "amount_sat": 5000, "idempotency_key": "own" })).await?;
    let mut repeat =
        tonic::Request::new(v1::SendCoinsRequest { address: payee(3), amount_sat: Some(5000), ..Default::default() });
    repeat.metadata_mut().insert("macaroon", gateway.token("spend", &["--scope", "shop"])?.parse()?);
    repeat.metadata_mut().insert("idempotency-key", "own".parse()?);
    let repeated = NodeClient::new(gateway.connect().await?).send_coins(repeat).await?;
    assert_eq!(repeated.get_ref().txid, text(&own["txid"]));
    for (rest, key) in [(&whole, "batch"), (&shop, "own")] {
        let (_, as_payment) =
            rest.call(&format!("GET /holdfast/v1/payment?idempotency_key={key}"), Value::Null).await?;
        assert_eq!(cause(&as_payment), ["INTERNAL", "key-in-use"]);
    }
    assert_eq!(cause(&look_up(&shop, "batch").await?), ["NOT_FOUND", ""]);
    for query in ["wallet/withdrawal?idempotency_key=%20own", "payment?idempotency_key=own%20"] {
        let (_, doubt) = shop.call(&format!("GET /holdfast/v1/{query}"), Value::Null).await?;
        assert_eq!(cause(&doubt), ["INTERNAL", "key-in-use"], "{query}");
    }
    for (query, field) in [
        ("payment?idempotency_key=unused%20", "idempotency_key"),
        ("payment?idempotency_key=own&direction=PAYMENT_DIRECTION_INBOUND", "direction"),
    ] {
        let (_, refusal) = shop.call(&format!("GET /holdfast/v1/{query}"), Value::Null).await?;
        assert_eq!([&refusal["reason"], &refusal["field"]], ["INVALID_FIELD", field], "{query}: {refusal}");
    }

    // The second has spent the change of the first. The shop hears of their merge only under its own key.
    assert_eq!(step(&mut events, "BROADCAST").await?["txid"], own["txid"]);
    let merged = scene.ok(&["wallet", "bump", text(&own["txid"]), "--fee-rate", "30", "--chain"]);
    assert_eq!(step(&mut events, "REPLACED").await?["txid"], merged["txid"]);
    let txid = text(&merged["txid"]).parse()?;
    scene.confirm(&[txid]).await?;
    assert_eq!(step(&mut events, "MINED").await?["confirmations"], 1);
    scene.bitcoind().reorganise(1).await?;
    step(&mut events, "TAKEN_BACK").await?;
    scene.take_over().await?;
    scene.confirm(&[txid]).await?;
    scene.mine(5).await?;
    step(&mut events, "MINED").await?;
    assert_eq!(step(&mut events, "CONFIRMED").await?["confirmations"], 6);
    for (rest, key, first, sat) in [(&whole, "batch", &sent, 70_000), (&shop, "own", &own, 5000)] {
        let found = look_up(rest, key).await?;
        assert_eq!((&found["txid"], &found["first_txid"]), (&merged["txid"], &first["txid"]), "{found}");
        assert_eq!((text(&found["state"]), number(&found["confirmations"])), ("WITHDRAWAL_STATE_SENT", 6));
        assert_eq!(number(&found["amount_sat"]), sat);
    }
    assert_eq!(scene.ok(&["wallet", "withdrawal", "batch"])["txid"], merged["txid"]);

    let sweep = json!({ "address": payee(4), "send_all": true, "idempotency_key": "sweep" });
    assert_eq!(cause(&limited.call(SEND, sweep.clone()).await?.1), ["REFUSED", "token-limit"]);
    let swept = whole.ok(SEND, sweep.clone()).await?;
    assert_eq!(scene.balance().await?.onchain_spendable_sat, 0);
    // Neither a limit nor the form of version 0.8 denies what was sent.
    assert_eq!(limited.ok(SEND, sweep).await?, swept);
    assert_eq!(whole.ok(SEND, json!({ "address": payee(4), "idempotency_key": "sweep" })).await?, swept);
    // Version 0.9 has paid under keys that begin nothing today. Their repeats and lookups still find that.
    let (postgres, repeat) = (scene.postgres().client().await?, json!({ "address": payee(4), "send_all": true }));
    let respell = "UPDATE holdfast.payment_keys SET key = $1 WHERE key LIKE 'sw%'";
    postgres.execute(respell, &[&"sw\u{fffd}ep"]).await?;
    assert_eq!(with_header(&whole, SEND, b"sw\xe9ep", &repeat).await?, swept);
    assert_eq!(cause(&look_up(&whole, "sw%C3%A9ep").await?), ["INTERNAL", "key-in-use"]);
    postgres.execute(respell, &[&"sweep "]).await?;
    assert_eq!(whole.ok(SEND, json!({ "address": payee(4), "idempotency_key": "sweep " })).await?, swept);
    assert_eq!(look_up(&whole, "sweep%20").await?["txid"], swept["txid"]);
    Ok(())
}

async fn nothing_is_sent_under_a_key_that_would_be_ignored(rest: &Rest) -> Result<()> {
    for (route, key, request, why) in [
        (SEND, "", json!({ "address": payee(0), "amount_sat": 5000 }), "is empty"),
        ("POST /v1/transactions", "lnd", json!({ "addr": payee(0), "amount": 5000 }), SEND),
    ] {
        let mut answer = Lines::of(rest.request(route)?.header("Idempotency-Key", key).json(&request)).await?;
        let refusal = answer.next().await?.unwrap_or_default();
        assert!(answer.status() == 400 && refusal.contains(why), "{route}: {refusal}");
    }
    Ok(())
}

async fn nothing_is_sent_without_a_clear_key(scene: &Scene, whole: &Rest, shop: &Rest) -> Result<()> {
    let must_say = |refusal: Value, why: &str| {
        assert!(refusal["field"] == "idempotency_key" && text(&refusal["message"]).contains(why), "{refusal}");
    };
    for route in PAYING_ROUTES {
        must_say(whole.call(route, json!({ "idempotency_key": "" })).await?.1, "is missing");
    }
    let request = json!({ "address": payee(0), "amount_sat": 5000 });
    // The scope hashes the long one, so the leader cannot see its flaw.
    for (rest, key) in [(whole, vec![0xfc]), (shop, [[0xfc].as_slice(), &[b'k'; 250]].concat())] {
        must_say(with_header(rest, SEND, &key, &request).await?, "Latin-1");
    }
    let refund = json!({ "amount_msat": 5000, "idempotency_key": " a" });
    must_say(shop.call("POST /holdfast/v1/refunds", refund).await?.1, "whitespace");

    let (_, mut replica) = scene.leader().await?;
    for (key, why) in [("", "is missing"), ("a ", "whitespace")] {
        let (address, idempotency_key) = (payee(0), key.to_owned());
        let send = v1::SendCoinsRequest { address, amount_sat: Some(5000), idempotency_key, ..Default::default() };
        let refund = v1::CreateRefundRequest { amount_msat: 5000, idempotency_key: key.into(), ..Default::default() };
        for refusal in [replica.send_coins(send).await.unwrap_err(), replica.create_refund(refund).await.unwrap_err()] {
            assert!(refusal.message().contains(why), "{refusal}");
        }
    }
    Ok(())
}

async fn with_header(rest: &Rest, route: &str, key: &[u8], request: &Value) -> Result<Value> {
    let mut answer = Lines::of(rest.request(route)?.header("Idempotency-Key", key).json(request)).await?;
    Ok(serde_json::from_str(&answer.next().await?.unwrap_or_default())?)
}

async fn nothing_is_sent_without_an_amount(scene: &Scene, rest: &Rest) -> Result<()> {
    let to = payee(0);
    for (request, field) in [
        (json!({ "address": to }), "amount_sat"),
        (json!({ "address": to, "amount_sat": null, "idempotency_key": "null" }), "amount_sat"),
        (json!({ "address": to, "amount_sat": 0 }), "amount_sat"),
        (json!({ "address": format!("bitcoin:{to}?amount=0") }), "amount_sat"),
        (json!({ "address": to, "amount_sat": 5000, "send_all": true }), "send_all"),
    ] {
        let (_, refusal) = rest.call(SEND, request.clone()).await?;
        assert_eq!([&refusal["reason"], &refusal["field"]], ["INVALID_FIELD", field], "{request}: {refusal}");
    }
    let direct = v1::SendCoinsRequest { address: to, idempotency_key: "direct".into(), ..Default::default() };
    let refusal = scene.leader().await?.1.send_coins(direct).await.unwrap_err();
    assert!(refusal.message().starts_with("amount_sat: is missing"), "{refusal}");
    assert_eq!(cause(&look_up(rest, "null").await?), ["NOT_FOUND", ""]);
    assert_eq!(scene.balance().await?.onchain_spendable_sat, 1_000_000);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_after_a_restore_the_lookup_denies_only_what_a_repeat_has_found_unpaid() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await?;
    scene.fund_all(1, Amount::from_sat(1_000_000)).await?;
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    scene.start_replicas().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "spend", &[])?;
    let request = |key: &str, sat: u64| json!({ "address": payee(1), "amount_sat": sat, "idempotency_key": key });
    let sent = rest.ok(SEND, request("lost", 30_000)).await?;
    scene.confirm(&[text(&sent["txid"]).parse()?]).await?;

    scene.stop_replicas()?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;
    for command in [&["database", "accept-loss", "--yes"][..], &["database", "decide", "--rest", "--failed"], &["info"]]
    {
        assert_eq!(cause(&look_up(&rest, "lost").await?), ["INTERNAL", "database-behind"], "before {command:?}");
        scene.ok(command);
    }
    scene.mine(1).await?;
    assert_eq!(rest.ok(SEND, request("lost", 30_000)).await?["txid"], sent["txid"]);
    assert_eq!(look_up(&rest, "lost").await?["txid"], sent["txid"]);
    let (_, as_payment) = rest.call("GET /holdfast/v1/payment?idempotency_key=lost", Value::Null).await?;
    assert_eq!(cause(&as_payment), ["INTERNAL", "key-in-use"]);
    let to_another = json!({ "address": payee(2), "amount_sat": 30_000, "idempotency_key": "lost" });
    assert_eq!(cause(&rest.call(SEND, to_another).await?.1), ["INTERNAL", "key-in-use"]);
    assert_eq!(rest.call(SEND, request("too much", 5_000_000)).await?.1["reason"], "INVALID_FIELD");
    assert_eq!(cause(&look_up(&rest, "too much").await?), ["NOT_FOUND", ""]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_repeated_invoice_is_in_doubt_and_each_attempt_has_its_key() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let alice = scene.alice();
    scene.fund_all(2, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_from(alice, 2_000_000).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "spend", &[])?;
    let other = Rest::with_role(&gateway, "spend", &["--scope", "other"])?;
    let invoice = alice.invoice(4_000_000, "fails until we have a balance").await?;
    let hash = super::tracking::hash(&invoice).to_string();
    let request = |key: &str| json!({ "invoice": invoice, "idempotency_key": key, "retry_for": "1s" });
    assert_eq!(rest.call(PAY, request("")).await?.1["field"], "idempotency_key");
    assert_eq!(rest.ok(PAY, request("first")).await?["status"], "PAYMENT_STATUS_FAILED");
    scene.receive(alice, 500_000_000).await?;
    scene.in_flight(0).await?;
    // A close makes the leader ask for the pause at once. Nothing tells it of the end before the payment.
    scene.ok(&["signer", "pause"]);
    assert!(scene.fails(&["channel", "close", &scene.channel_with(alice).await?.channel_id]).contains("paused"));
    let (_, refused) = rest.call("POST /holdfast/v1/invoices", json!({})).await?;
    assert_eq!(cause(&refused), ["REFUSED", "paused"]);
    scene.ok(&["signer", "resume"]);
    assert_eq!(rest.ok(PAY, request("second")).await?["status"], "PAYMENT_STATUS_SUCCEEDED");

    let mut events =
        rest.open("GET /holdfast/v1/events?from_oldest=true&topics=EVENT_TOPIC_PAYMENT", Value::Null).await?;
    let mut outcomes = Vec::new();
    while outcomes.len() < 2 {
        let payment = events.data().await?["event"]["payment"].take();
        if payment["direction"] == "PAYMENT_DIRECTION_OUTBOUND" && payment["status"] != "PAYMENT_STATUS_PENDING" {
            outcomes.push(["idempotency_key", "status", "payment_hash"].map(|name| text(&payment[name]).to_owned()));
        }
    }
    assert_eq!(outcomes, [["first", "PAYMENT_STATUS_FAILED", ""], ["second", "PAYMENT_STATUS_SUCCEEDED", &hash]]);

    for (rest, is_named) in [(&rest, true), (&other, false)] {
        let (_, keyless) = rest.call(PAY, request("")).await?;
        assert_eq!((cause(&keyless), text(&keyless["message"]).contains(&hash)), (["INTERNAL", "no-key"], is_named));
    }
    let mut direct = tonic::Request::new(v1::PayInvoiceRequest { invoice: invoice.clone(), ..Default::default() });
    direct.metadata_mut().insert("idempotency-key", "second".parse()?);
    let doubt = scene.leader().await?.1.pay_invoice(direct).await.unwrap_err();
    assert!(doubt.message().contains("no-key") && doubt.message().contains(&hash), "{doubt}");
    assert_eq!(cause(&rest.call(PAY, request("third")).await?.1), ["ALREADY_EXISTS", ""]);
    assert_eq!(cause(&look_up(&rest, "second").await?), ["INTERNAL", "key-in-use"]);
    let fresh = alice.invoice(4_000_000, "as a Lightning address would make it").await?;
    for (key, exit) in [("first", 65), ("second", 75)] {
        assert_eq!(scene.cli(&["pay", &fresh, "--idempotency-key", key]).status.code(), Some(exit), "{key}");
    }
    let again: Value = serde_json::from_str(&scene.fails(&["pay", &invoice]))?;
    let facts = ["exit_code", "payment_id", "status"].map(|name| again["error"][name].clone());
    assert_eq!(facts, [json!(3), json!(hash), json!("succeeded")]);
    Ok(())
}

fn payee(number: u8) -> String {
    Address::p2wsh(Script::from_bytes(&[number]), Network::Regtest).to_string()
}

async fn look_up(rest: &Rest, key: &str) -> Result<Value> {
    Ok(rest.call(&format!("GET /holdfast/v1/wallet/withdrawal?idempotency_key={key}"), Value::Null).await?.1)
}

/// The reason and the rule of an error.
fn cause(error: &Value) -> [&str; 2] {
    [text(&error["reason"]), error["rule"].as_str().unwrap_or_default()]
}

/// Returns the subject of the next event, which must be this step of the shop's withdrawal.
async fn step(events: &mut Lines, kind: &str) -> Result<Value> {
    loop {
        let mut event = events.data().await?["event"].take();
        if event.is_object() {
            assert_eq!(event["kind"], format!("EVENT_KIND_WITHDRAWAL_{kind}"), "{event}");
            assert_eq!(event["withdrawal"]["idempotency_key"], "scope:shop:transaction:own");
            return Ok(event["withdrawal"].take());
        }
    }
}
