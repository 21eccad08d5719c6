//! The signers allow spending above the daily allowance only with an operator's order. A compromised replica can
//! neither use an order for something else nor use it twice.

use std::time::Duration;

use anyhow::{Result, bail};
use bitcoin::{
    Amount,
    hashes::{Hash, sha256},
};
use holdfast_local::{Deployment, Probe, fresh_key};
use holdfast_proto::{
    Message,
    error::Error,
    node::v1::{self, PaymentStatus},
    orders,
    signer::v1::{Order, Payment, SignedOrder, approve_request, order},
    tls::Credentials,
};
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration};
use tonic::Status;

const CAPACITY_SAT: u64 = 2_000_000;
/// Above the allowance of 100,000 sat, and less than ldk-node accepts at once.
const LARGE_MSAT: u64 = 150_000_000;
const LARGE_SAT: i64 = 1_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn p4_more_than_the_allowance_leaves_only_if_an_operator_has_ordered_it() {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder).await.unwrap();
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "100000sat"]);
    let alice = scene.alice();
    scene.fund_all(2, Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_to(alice, CAPACITY_SAT).await.unwrap();

    // Without an order, the call fails before anything is sent, and the channel still works.
    let (_, mut client) = scene.leader().await.unwrap();
    let invoice = alice.invoice(LARGE_MSAT, "large").await.unwrap();
    let request = v1::PayInvoiceRequest { invoice: invoice.clone(), ..Default::default() };
    let why = refused(client.pay_invoice(request).await, "payment-covered");
    assert!(why.contains("no order covers"), "{why}");
    scene.in_flight(0).await.unwrap();
    let paid = async |invoice: String| {
        let request = v1::PayInvoiceRequest { invoice, ..Default::default() };
        let payment = scene.leader().await.unwrap().1.pay_invoice(request).await.unwrap().into_inner();
        assert_eq!(payment.status(), PaymentStatus::Succeeded, "{payment:?}");
    };
    paid(alice.invoice(5_000_000, "small").await.unwrap()).await;

    // The command signs orders by itself.
    assert_eq!(scene.ok(&["pay", &invoice])["status"], "succeeded");
    let address = alice.new_address().await.unwrap().to_string();
    let request = v1::SendCoinsRequest {
        address: address.clone(),
        amount_sat: Some(LARGE_SAT),
        idempotency_key: fresh_key(),
        ..Default::default()
    };
    refused(client.send_coins(request).await, "onchain-outputs");
    assert_eq!(scene.ok(&["wallet", "send", &address, &format!("{LARGE_SAT}sat")])["amount_sat"], LARGE_SAT);

    // An operator runs the command that a refusal names, and the program repeats its request.
    let allow = |why: String| scene.ok(&why.split('`').nth(1).unwrap().split(' ').skip(1).collect::<Vec<_>>());
    let invoice = alice.invoice(LARGE_MSAT, "allowed").await.unwrap();
    let request = v1::PayInvoiceRequest { invoice: invoice.clone(), ..Default::default() };
    allow(refused(client.pay_invoice(request).await, "payment-covered"));
    paid(invoice).await;
    scene.in_flight(0).await.unwrap();

    // A program signs an order, and the replica that passes it on tries to use it again.
    let preimage: [u8; 32] = std::array::from_fn(|i| i as u8);
    let payment_hash = sha256::Hash::hash(&preimage).to_byte_array().to_vec();
    let amount_msat = LARGE_MSAT + 1_000_000;
    let order = sign(&scene, Payment { payment_hash: payment_hash.clone(), amount_msat }).await.unwrap();
    let request = v1::SendKeysendRequest {
        node_id: alice.node_id().to_string(),
        amount_msat: LARGE_MSAT as i64,
        max_fee_msat: Some(1_000_000),
        order: order.encode_to_vec(),
        preimage: hex::encode(preimage),
        idempotency_key: fresh_key(),
        ..Default::default()
    };
    let paid = client.send_keysend(request).await.unwrap().into_inner();
    assert_eq!(paid.status(), PaymentStatus::Succeeded, "{paid:?}");
    // With the next payment, the signer learns that this one has left the channel.
    scene.in_flight(0).await.unwrap();
    scene.pay(&alice.invoice(1_000_000, "later").await.unwrap()).await.unwrap();
    let thief = scene.asker().await.unwrap();
    for hash in [payment_hash, vec![9; 32]] {
        let gets_nothing = async || {
            let payment = Payment { payment_hash: hash.clone(), amount_msat: LARGE_MSAT };
            let what = approve_request::What::Payment(payment);
            match thief.approve(scene.signer(), order.clone(), what).await {
                Err(Error::Refused { rule, .. }) if rule.name() == "payment-covered" => Ok(Probe::Ready(())),
                Err(error) => Err(error.into()),
                Ok(()) => bail!("the signer has approved the order again"),
            }
        };
        scene.wait_for("the signer's refusal", PROMPT, gets_nothing).await.unwrap();
    }
    assert!(alice.closed().is_empty());

    a_receipt_is_withheld_until_its_internal_payment_is_booked(&scene).await.unwrap();

    // The first channel has used up today's money for channels.
    let signer = scene.signer();
    add_to_configuration(signer.configuration(), &format!("rules.daily_funding_sat = {CAPACITY_SAT}")).unwrap();
    signer.stop().unwrap();
    signer.start().await.unwrap();
    scene.mine(1).await.unwrap();
    let request =
        v1::OpenChannelRequest { node_id: alice.node_id().to_string(), capacity_sat: 200_000, ..Default::default() };
    allow(refused(client.open_channel(request.clone()).await, "funding-max"));
    a_refused_channel_is_unfunded_and_in_no_backup(&scene).await.unwrap();
    assert_ne!(client.open_channel(request).await.unwrap().into_inner().funding_outpoint, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_returns_the_grant_of_a_payment_that_was_never_stored() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await?;
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "100000sat"]);
    let payment = |byte| Payment { payment_hash: vec![byte; 32], amount_msat: 100_000_000 };
    // This order is for another hash, so each payment needs the whole allowance.
    let order = sign(&scene, payment(0)).await?;
    let approve = async |byte| -> Result<_> {
        let what = approve_request::What::Payment(payment(byte));
        Ok(scene.asker().await?.approve(scene.signer(), order.clone(), what).await)
    };
    approve(1).await??;
    scene.restart_replicas().await?;
    let has_returned = async || {
        let answer = approve(2).await?;
        Ok(Probe::when(answer.is_ok(), (), || format!("{answer:?}")))
    };
    scene.wait_for("the allowance to return", PROMPT, has_returned).await
}

async fn a_receipt_is_withheld_until_its_internal_payment_is_booked(scene: &Scene) -> Result<()> {
    let invoice = scene.invoice(7000, "internal").await?;
    let payment = Payment { payment_hash: hex::decode(&invoice.payment_hash)?, amount_msat: 7000 };
    let terms = Order { what: Some(order::What::Payment(payment.clone())), internal: true, ..Default::default() };
    let order = sign_terms(scene, terms).await?;
    // A leader that crashes before the booking has done only this.
    scene.asker().await?.approve(scene.signer(), order.clone(), approve_request::What::Internal(payment)).await?;
    let (_, mut client) = scene.leader().await?;
    let question = v1::GetReceiptsRequest { payment_hashes: vec![invoice.payment_hash] };
    let answer = client.get_receipts(question.clone()).await?.into_inner();
    assert_eq!(answer.receipts, []);
    assert_eq!(answer.awaited_hashes, question.payment_hashes);

    let again = v1::PayInvoiceRequest {
        invoice: invoice.invoice,
        order: order.encode_to_vec(),
        allow_internal_with_receipt: true,
        ..Default::default()
    };
    assert_eq!(client.pay_invoice(again).await?.into_inner().status(), PaymentStatus::Succeeded);
    assert_eq!(client.get_receipts(question).await?.into_inner().receipts[0].amount_msat, 7000);
    Ok(())
}

async fn a_refused_channel_is_unfunded_and_in_no_backup(scene: &Scene) -> Result<()> {
    let has_closed = async || {
        let request = v1::ListChannelsRequest { closed: true, ..Default::default() };
        let closed = scene.leader().await?.1.list_channels(request).await?.into_inner().channels.pop();
        Ok(closed.map_or_else(|| Probe::Waiting("no channel has closed".into()), Probe::Ready))
    };
    let closed = scene.wait_for("the refused channel to close", PROMPT, has_closed).await?;
    assert_eq!((closed.close_kind(), closed.capacity_sat, closed.initiator), (v1::CloseKind::Unfunded, 200_000, true));
    let backup = scene.leader().await?.1.export_channel_backup(v1::ExportChannelBackupRequest {}).await?.into_inner();
    assert_eq!(Vec::from_iter(backup.channels.iter().map(|entry| entry.capacity_sat)), [CAPACITY_SAT as i64]);
    Ok(())
}

async fn sign(scene: &Scene, payment: Payment) -> Result<SignedOrder> {
    sign_terms(scene, Order { what: Some(order::What::Payment(payment)), ..Default::default() }).await
}

async fn sign_terms(scene: &Scene, terms: Order) -> Result<SignedOrder> {
    let files = scene.operator().credentials();
    let operator = Credentials::load(&files.certificate, &files.key, &files.ca)?;
    let node_id = scene.node_id().await?.serialize();
    Ok(orders::sign_terms(&operator, &node_id, Duration::from_secs(600), terms)?)
}

/// The explanation of a refusal.
fn refused<T: std::fmt::Debug>(answer: Result<T, Status>, by: &str) -> String {
    match answer.map_err(Error::from) {
        Err(Error::Refused { rule, why }) if rule.name() == by => why,
        other => panic!("{other:?} is not a refusal by {by}"),
    }
}
