//! A gateway with pins and receipts, first with real replicas, and then with a fake one that lies.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    sync::{Arc, Mutex},
};

use anyhow::{Context, Result};
use axum::{Router, routing::post};
use bitcoin::Amount;
use holdfast_local::{Deployment, Gateway, Probe};
use holdfast_proto::{
    Message,
    encoded::{self, Answers, NodeServer},
    node::v1::{self, event::Subject},
    signer::v1::{Order, SignedOrder},
    tls::{self, Credentials},
};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Lines, Rest, number, text, until_state},
    secret,
};
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc, time::timeout};
use tonic::{Request, Status, codegen::Bytes};

use super::hijacked::fake::Fake;

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_reports_paid_only_with_the_signers_receipt() -> Result<()> {
    let scene = Scene::with_channels().await?;
    let (gateway, hooks) = start(&scene).await?;
    let rest = Rest::with_role(&gateway, "admin", &[])?;
    assert!(text(&rest.get("/v1/newaddress?type=TAPROOT_PUBKEY").await?["address"]).starts_with("bcrt1p"));
    for path in [
        "/v1/getinfo",
        "/v1/newaddress",
        "/holdfast/v1/wallet/descriptors",
        "/holdfast/v1/wallet/addresses?include_change=true",
    ] {
        rest.get(path).await?;
    }
    rest.ok("POST /holdfast/v1/offers", json!({ "amount_msat": 5000, "description": "tea" })).await?;
    let mut shop = Shop { hooks, events: rest.open("GET /holdfast/v1/events", Value::Null).await?, cursor: 0 };

    // The first is too small for an output of its own.
    let mut paid = Vec::new();
    for amount_msat in [1_500, 2_000_000] {
        let made = rest.ok("POST /holdfast/v1/invoices", json!({ "amount_msat": amount_msat })).await?;
        scene.settle(scene.bob(), text(&made["invoice"])).await?;
        assert_eq!(shop.next_paid().await?, made["payment_hash"]);
        paid.push(payment(&scene, text(&made["payment_hash"])).await?);
    }
    assert_eq!(shown_as_paid(&rest, &paid[0].payment_hash).await?, [true; 7]);
    let held = settle_a_held_one(&scene, &rest).await?;
    assert_eq!(shop.next_paid().await?, held);

    let own = rest.ok("POST /holdfast/v1/invoices", json!({ "amount_msat": 7000 })).await?;
    let pay = json!({ "invoice": own["invoice"], "allow_internal": true });
    rest.ok("POST /holdfast/v1/payments/invoice", pay).await?;
    assert_eq!(shop.next_paid().await?, own["payment_hash"]);
    assert_eq!(shown_as_paid(&rest, text(&own["payment_hash"])).await?, [true; 7]);
    // The node's database now says "paid", although no money has moved, and no gateway has ordered it.
    let own = rest.ok("POST /holdfast/v1/invoices", json!({ "amount_msat": 7000 })).await?;
    scene.ok(&["pay", text(&own["invoice"]), "--allow-internal"]);
    let unpaid = payment(&scene, text(&own["payment_hash"])).await?;
    assert_eq!(shown_as_paid(&rest, &unpaid.payment_hash).await?, [false; 7]);
    let is_noted = async || {
        let log = fs::read_to_string(gateway.process().log())?;
        Ok(Probe::when(log.contains("the node has paid itself"), (), || "no such line".into()))
    };
    scene.wait_for("the gateway's verdict", PROMPT, is_noted).await?;
    assert_eq!(gateway.metric("receipts_missing_total").await?, 0.0, "it pages nobody");
    let stored = scene.postgres().client().await?.query("SELECT FROM holdfast.receipts", &[]).await?;
    assert_eq!(stored.len(), 7, "three of them came before the gateway started");

    // This gateway does not get to see the next payment's receipt from an honest replica.
    gateway.stop()?;
    let late = scene.invoice(3_000_000, "late").await?;
    scene.settle(scene.bob(), &late.invoice).await?;
    let payment_hashes = vec![paid[0].payment_hash.clone(), paid[1].payment_hash.clone(), late.payment_hash.clone()];
    let has_all = async || {
        let request = v1::GetReceiptsRequest { payment_hashes: payment_hashes.clone() };
        let receipts = scene.leader().await?.1.get_receipts(request).await?.into_inner().receipts;
        Ok(Probe::when(receipts.len() == 3, receipts, || "one is missing".into()))
    };
    let receipts = scene.wait_for("all receipts", PROMPT, has_all).await?;
    let late = payment(&scene, &late.payment_hash).await?;
    let liar = Liar::replace_replicas(&scene).await?;
    gateway.start().await?;
    shop.events = rest.open("GET /holdfast/v1/events", Value::Null).await?;

    let mut told: Vec<_> = receipts.iter().filter(|it| it.payment_hash != late.payment_hash).cloned().collect();
    told.push(v1::Receipt { payment_hash: unpaid.payment_hash.clone(), amount_msat: 7000, ..receipts[0].clone() });
    liar.says(
        "get_receipts",
        &v1::GetReceiptsResponse {
            receipts: told,
            awaited_hashes: vec![late.payment_hash.clone()],
            ..Default::default()
        },
    );
    let inflated = v1::Payment { amount_msat: Some(1_501), ..paid[0].clone() };
    let outbound = v1::Payment { direction: v1::PaymentDirection::Outbound.into(), ..unpaid.clone() };
    for (asked, lie) in [(&unpaid, &unpaid), (&unpaid, &paid[1]), (&unpaid, &outbound), (&inflated, &inflated)] {
        liar.says("get_payment", lie);
        liar.says("settle_invoice", lie);
        let (_, invoice) = rest.call(&format!("GET /v1/invoice/{}", asked.payment_hash), Value::Null).await?;
        assert!(invoice["state"] == "OPEN" || text(&invoice["message"]).contains("`pins`"), "{invoice}");
        assert_ne!(
            rest.call(&format!("POST /holdfast/v1/invoices/{}/settle", asked.payment_hash), json!({})).await?.0,
            200
        );
    }

    // If an event comes before its receipt, it holds up no other event, and no cursor passes it.
    let (before, sequence) = (shop.cursor, shop.cursor + 1000);
    liar.announces(sequence, [&unpaid, &inflated, &late, &paid[1]]);
    assert_eq!(shop.next_paid().await?, paid[1].payment_hash);
    assert!((before..sequence + 2).contains(&shop.cursor), "{}", shop.cursor);
    let payments = vec![unpaid, late.clone(), paid[1].clone()];
    liar.says("list_payments", &v1::ListPaymentsResponse { payments, ..Default::default() });
    assert_eq!(rest.get("/holdfast/v1/payments?after_settle_sequence=1").await?["payments"][0], Value::Null);
    let mut invoices = rest.open("GET /v1/invoices/subscribe?settle_index=1", Value::Null).await?;
    assert_eq!(invoices.result().await?["payment_request"], paid[1].invoice);
    liar.says("get_payment", &late);
    liar.says("get_receipts", &v1::GetReceiptsResponse { receipts, ..Default::default() });
    assert_eq!(shop.next_paid().await?, late.payment_hash);
    assert_eq!(until_state(&mut invoices, "SETTLED").await?["payment_request"], late.invoice);
    assert!(gateway.metric("receipts_missing_total").await? >= 1.0);

    it_names_no_payee_and_no_fee(&scene, &rest, &liar, late).await
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_late_receipt_delays_no_other_deposit_and_no_client_misses_it() -> Result<()> {
    let scene =
        Scene::start(Deployment::builder().replicas(1).counterparties(&["alice", "bob"]).durable(false)).await?;
    let (gateway, hooks) = start(&scene).await?;
    scene.fund_all(1, Amount::from_sat(5_000_000)).await?;
    for peer in [scene.alice(), scene.bob()] {
        scene.open_channel_from(peer, 2_000_000).await?;
    }
    let rest = Rest::with_role(&gateway, "invoice", &[])?;
    let mut shop = Shop { hooks, events: rest.open("GET /holdfast/v1/events", Value::Null).await?, cursor: 0 };
    let only_one_after = async |index: i64, hash: &str| {
        let list = rest.get(&format!("/holdfast/v1/payments?after_settle_sequence={index}")).await?["payments"].take();
        assert!(list[0]["payment_hash"] == hash && list[1].is_null(), "{list}");
        anyhow::Ok(number(&list[0]["settle_sequence"]))
    };

    // Bob leaves before he has heard of our claim.
    let [preimage, late] = <[_; 2]>::from(secret()).map(hex::encode);
    let made = rest.ok("POST /holdfast/v1/invoices", json!({ "amount_msat": 900_000, "payment_hash": late })).await?;
    scene.bob().pay(text(&made["invoice"])).await?;
    while shop.events.data().await?["event"]["kind"] != "EVENT_KIND_PAYMENT_HELD" {}
    scene.bob().halt().await?;
    scene.claim_held(&late, &preimage).await?;

    let other = scene.invoice(2_000_000, "on time").await?;
    scene.settle(scene.alice(), &other.invoice).await?;
    assert_eq!(shop.next_paid().await?, other.payment_hash);
    let index = only_one_after(0, &other.payment_hash).await?;
    assert_eq!(shown_as_paid(&rest, &late).await?, [false; 7]);
    // While an upgraded node switches to receipts, some of its gateways still lack the setting.
    let trusting = scene.start_gateway("trusting", "receipts = false").await?;
    let without_receipts = Rest::with_role(&trusting, "read", &[])?;
    assert_eq!(shown_as_paid(&without_receipts, &late).await?, [false; 7]);
    let claimed = without_receipts.get(&format!("/v1/invoice/{late}")).await?;
    assert!(claimed["state"] == "ACCEPTED" && claimed["preimage_released"] == true, "{claimed}");
    let is_counted = async || Ok(Probe::when(gateway.metric("receipts_overdue").await? == 1.0, (), String::new));
    scene.wait_for("the gateway to count the late receipt", PROMPT, is_counted).await?;

    // The next leader gets the receipt, although no gateway asks for it.
    gateway.stop()?;
    scene.replicas()[0].kill()?;
    scene.replicas()[0].start().await?;
    scene.bob().resume().await?;
    scene.bob().connect(scene.node_id().await?, &scene.replicas()[0].peer_address()).await?;
    payment(&scene, &late).await?;

    gateway.start().await?;
    shop.events = rest.open(&format!("GET /holdfast/v1/events?after={}", shop.cursor), Value::Null).await?;
    assert_eq!(shop.next_paid().await?, late);
    let mut invoices = rest.open(&format!("GET /v1/invoices/subscribe?settle_index={index}"), Value::Null).await?;
    let streamed = invoices.result().await?;
    assert_eq!(streamed["payment_request"], made["invoice"]);
    assert_eq!(number(&streamed["settle_index"]), only_one_after(index, &late).await?);
    assert_eq!(without_receipts.get(&format!("/v1/invoice/{late}")).await?["settle_index"], streamed["settle_index"]);
    Ok(())
}

async fn it_names_no_payee_and_no_fee(scene: &Scene, rest: &Rest, liar: &Liar, paid: v1::Payment) -> Result<()> {
    let address = scene.alice().new_address().await?.to_string();
    liar.says("new_address", &v1::WalletAddress { address: address.clone(), ..Default::default() });
    assert_eq!(rest.call("GET /v1/newaddress", Value::Null).await?.0, 403);
    for invoice in [scene.alice().invoice(3_000_000, "late").await?, paid.invoice] {
        let (payment_hash, amount_msat) = (paid.payment_hash.clone(), paid.amount_msat);
        liar.says("create_invoice", &v1::Invoice { invoice, payment_hash, amount_msat, ..Default::default() });
        let (_, refusal) = rest
            .call("POST /holdfast/v1/invoices", json!({ "amount_msat": amount_msat, "description": "late" }))
            .await?;
        assert!(refusal.to_string().contains("has sent an invoice"), "{refusal}");
    }
    liar.says("quote_fee", &v1::QuoteFeeResponse { fee_rate_sat_per_vb: 1e6, fee_sat: 0 });
    liar.says("submit", &v1::SubmitResponse { withdrawal: Some(Default::default()), ..Default::default() });
    for (field, fee_sat) in [("target_conf", 150_000), ("sat_per_vbyte", 3000)] {
        rest.ok("POST /v1/transactions", json!({ "addr": address, "amount": 3000, field: 6 })).await?;
        let asked = liar.0.lock().unwrap().asked.take_all();
        let (_, request) = asked.iter().find(|(call, _)| *call == "submit").context("no withdrawal")?;
        let Some(v1::submit_request::Call::SendCoins(send)) = v1::SubmitRequest::decode(&request[..])?.call else {
            panic!("another call was submitted")
        };
        let signed = SignedOrder::decode(&send.order[..])?;
        assert_eq!(Order::decode(&signed.order[..])?.onchain_fee_sat, fee_sat);
    }
    Ok(())
}

/// Returns the bodies of its webhook too.
async fn start(scene: &Scene) -> Result<(Gateway, mpsc::UnboundedReceiver<String>)> {
    let ((bodies, hooks), listener) = (mpsc::unbounded_channel(), TcpListener::bind("127.0.0.1:0").await?);
    let table = format!("[webhooks.shop]\nurl = 'http://{}/'\nsecret_file = 'shop.secret'\n", listener.local_addr()?);
    let hook = async move |body: String| drop(bodies.send(body));
    tokio::spawn(axum::serve(listener, Router::new().route("/", post(hook))).into_future());
    let file = scene.folder().join("shop.secret");
    fs::write(&file, format!("whsec_{}", "A".repeat(32)))?;
    fs::set_permissions(&file, Permissions::from_mode(0o600))?;
    let gateway = scene.start_gateway("gateway", &table).await?;
    let delivers = async || {
        let log = fs::read_to_string(gateway.process().log())?;
        Ok(Probe::when(log.contains("delivering events"), (), || log.clone()))
    };
    scene.wait_for("the webhook to begin", PROMPT, delivers).await?;
    Ok((gateway, hooks))
}

async fn settle_a_held_one(scene: &Scene, rest: &Rest) -> Result<String> {
    let [preimage, hash] = <[_; 2]>::from(secret()).map(hex::encode);
    let made = rest.ok("POST /holdfast/v1/invoices", json!({ "amount_msat": 900_000, "payment_hash": hash })).await?;
    scene.bob().pay(text(&made["invoice"])).await?;
    let settles = async || {
        let (status, answer) =
            rest.call(&format!("POST /holdfast/v1/invoices/{hash}/settle"), json!({ "preimage": preimage })).await?;
        Ok(Probe::when(status == 200, (), || answer.to_string()))
    };
    scene.wait_for("the held payment to settle", PROMPT, settles).await?;
    Ok(hash)
}

/// The node's own record, once it has succeeded and has its index.
async fn payment(scene: &Scene, hash: &str) -> Result<v1::Payment> {
    let has_succeeded = async || {
        let (payment_id, direction) = (hash.to_owned(), v1::PaymentDirection::Inbound.into());
        let request = v1::GetPaymentRequest { payment_id, direction, ..Default::default() };
        let payment = scene.leader().await?.1.get_payment(request).await?.into_inner();
        Ok(Probe::when(payment.settle_sequence > 0, payment, || "it has not".into()))
    };
    scene.wait_for("the payment to succeed", PROMPT, has_succeeded).await
}

/// What each lookup and list of both APIs says.
async fn shown_as_paid(rest: &Rest, hash: &str) -> Result<Vec<bool>> {
    let lookup = format!("/v1/invoice/{hash}");
    let invoice = rest.get(&lookup).await?["payment_request"].to_string();
    let mut shown = Vec::new();
    for path in [
        lookup,
        "/v1/invoices".into(),
        format!("/holdfast/v1/invoices/{hash}"),
        "/holdfast/v1/invoices".into(),
        format!("/holdfast/v1/payment?payment_id={hash}&direction=PAYMENT_DIRECTION_INBOUND"),
        "/holdfast/v1/payments?direction=PAYMENT_DIRECTION_INBOUND".into(),
        "/holdfast/v1/payments?direction=PAYMENT_DIRECTION_INBOUND&after_settle_sequence=0".into(),
    ] {
        let answer = rest.get(&path).await?;
        let list = answer["invoices"].as_array().or(answer["payments"].as_array()).cloned();
        let is_paid = |item: String| {
            item.contains(&invoice) && ["SETTLED", "_PAID", "_SUCCEEDED"].iter().any(|word| item.contains(word))
        };
        shown.push(list.unwrap_or_else(|| vec![answer]).iter().map(Value::to_string).any(is_paid));
    }
    Ok(shown)
}

/// A client with a webhook and a stream of events.
struct Shop {
    hooks: mpsc::UnboundedReceiver<String>,
    events: Lines,
    cursor: i64,
}

impl Shop {
    /// The hash of the next payment to us, which both must report.
    async fn next_paid(&mut self) -> Result<Value> {
        let is_paid = |payment: &Value| {
            payment["status"] == "PAYMENT_STATUS_SUCCEEDED" && payment["direction"] == "PAYMENT_DIRECTION_INBOUND"
        };
        let (mut streamed, mut hooked) = (Value::Null, Value::Null);
        while !is_paid(&streamed) {
            let message = self.events.data().await?;
            (self.cursor, streamed) = (number(&message["cursor"]), message["event"]["payment"].clone());
        }
        while !is_paid(&hooked) {
            let body = timeout(PROMPT, self.hooks.recv()).await?.context("the receiver has ended")?;
            hooked = serde_json::from_str::<Value>(&body)?["data"]["payment"].clone();
        }
        assert_eq!(streamed, hooked);
        Ok(streamed["payment_hash"].clone())
    }
}

/// A fake leader whose answers change.
pub(super) struct Liar(Mutex<Fake>);

impl Liar {
    pub(super) async fn replace_replicas(scene: &Scene) -> Result<Arc<Self>> {
        let info = scene.leader().await?.1.get_info(v1::GetInfoRequest {}).await?.into_inner();
        let liar = Arc::new(Self(Mutex::new(Fake::leading().answers("get_info", &info))));
        liar.says("hold_cursor", &v1::HoldCursorResponse { held: true, cursor: Some(0) });
        scene.replicas().iter().try_for_each(|replica| replica.kill())?;
        let (replica, files) = (&scene.replicas()[0], scene.replicas()[0].identity());
        let credentials = Credentials::load(&files.certificate, &files.key, &files.ca)?;
        let incoming = tls::incoming(TcpListener::bind(replica.api()).await?, credentials);
        tokio::spawn(tls::server().add_service(NodeServer(liar.clone())).serve_with_incoming(incoming));
        Ok(liar)
    }

    pub(super) fn says(&self, call: &'static str, answer: &impl Message) {
        self.0.lock().unwrap().answers.insert(call, answer.encode_to_vec());
    }

    fn announces(&self, first_sequence: i64, payments: [&v1::Payment; 4]) {
        let events = (first_sequence..).zip(payments).map(|(sequence, payment)| v1::Event {
            sequence,
            topic: v1::EventTopic::Payment.into(),
            kind: v1::EventKind::PaymentSucceeded.into(),
            subject: Some(Subject::Payment(payment.clone())),
            commit_time: payment.update_time,
        });
        self.logs(events);
    }

    pub(super) fn logs(&self, events: impl IntoIterator<Item = v1::Event>) {
        self.0.lock().unwrap().log.lock().unwrap().extend(events);
    }
}

#[tonic::async_trait]
impl encoded::Node for Liar {
    async fn answer(&self, method: &'static str, request: Request<Bytes>) -> Result<Answers, Status> {
        let fake = self.0.lock().unwrap().clone();
        fake.answer(method, request).await
    }
}
