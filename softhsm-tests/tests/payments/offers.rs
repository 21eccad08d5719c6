//! BOLT 12 offers and refunds, each paid by us and by an independent node.

use std::{str::FromStr, time::Duration};

use anyhow::Result;
use holdfast_local::{Probe, fresh_key};
use holdfast_proto::{
    error::Error,
    node::{
        duration,
        v1::{self, PaymentKind, PaymentStatus},
    },
};
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::{
    Event,
    lightning::offers::{offer::Offer, refund::Refund},
};

use crate::payments::input;

#[tokio::test(flavor = "multi_thread")]
async fn p2_offers_and_refunds_are_paid_both_ways() {
    let scene = Scene::with_channels().await.unwrap();
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "100000sat"]);
    let alice = scene.alice();
    let (_, mut client) = scene.leader().await.unwrap();

    // Alice pays our offer.
    let request = v1::CreateOfferRequest {
        amount_msat: Some(1_000_000),
        description: "tea".into(),
        label: "shop".into(),
        ..Default::default()
    };
    let ours = client.create_offer(request).await.unwrap().into_inner();
    let offer = Offer::from_str(&ours.offer).unwrap();
    assert!(!offer.paths().is_empty(), "the offer must have a blinded path, or it reveals our node");
    let pay = |offer: Offer, note: &'static str| {
        let node = alice.node().clone();
        tokio::task::spawn_blocking(move || node.bolt12_payment().send(&offer, None, Some(note.into()), None))
    };
    pay(offer.clone(), "two cups").await.unwrap().unwrap();
    let received =
        paid(&scene, |payment| payment.kind() == PaymentKind::Offer && payment.direction == 1).await.unwrap();
    assert_eq!((received.amount_msat, received.offer.as_str()), (Some(1_000_000), ours.offer.as_str()));
    assert_eq!(received.payer_note, "two cups");
    scene.whole_payment(&received.payment_hash).await.unwrap();

    // She cannot pay it after we have disabled it.
    client.disable_offer(v1::DisableOfferRequest { offer_id: ours.offer_id.clone() }).await.unwrap();
    let id = pay(offer, "too late").await.unwrap().unwrap();
    let refused = async || {
        let events = alice.events();
        let failed = events.iter().any(|e| matches!(e, Event::PaymentFailed { payment_id: Some(of), .. } if *of == id));
        Ok(Probe::when(failed, (), || format!("{events:?}")))
    };
    scene.wait_for("alice's payment of a disabled offer to fail", PROMPT, refused).await.unwrap();
    let offers = client.list_offers(v1::ListOffersRequest::default()).await.unwrap().into_inner().offers;
    assert!(offers.len() == 1 && offers[0].disable_time.is_some() && offers[0].label == "shop", "{offers:?}");

    // We pay alice's offer: two calls with the same idempotency key make one payment.
    let theirs = alice.node().bolt12_payment().receive(2_000_000, "cake", None, None).unwrap().to_string();
    let before = scene.balances().await.unwrap();
    let request = v1::PayOfferRequest {
        offer: theirs.clone(),
        idempotency_key: "cake-1".into(),
        label: "a cake".into(),
        ..Default::default()
    };
    let (one, two) = {
        let (mut a, mut b) = (client.clone(), client.clone());
        tokio::join!(a.pay_offer(request.clone()), b.pay_offer(request.clone()))
    };
    let (one, two) = (one.unwrap().into_inner(), two.unwrap().into_inner());
    assert_eq!((one.status(), &one.payment_id), (PaymentStatus::Succeeded, &two.payment_id), "{one:?}");
    assert_eq!((one.kind(), &one.offer, one.label.as_str()), (PaymentKind::Offer, &theirs, "a cake"));
    assert!(one.payment_id != one.payment_hash && !one.invoice.is_empty() && !one.preimage.is_empty(), "{one:?}");
    let one = scene.whole_payment(&one.payment_id).await.unwrap();
    assert!(one.parts.iter().all(|part| part.hops.len() == 1), "{one:?}");
    let in_capitals = v1::PayOfferRequest { offer: theirs.to_uppercase(), ..request.clone() };
    assert_eq!(client.pay_offer(in_capitals).await.unwrap().into_inner().payment_id, one.payment_id);
    let after = scene.balances().await.unwrap();
    assert_eq!(after.totals["alice"], before.totals["alice"] + 2_000_000);
    for other in [
        v1::PayOfferRequest { amount_msat: Some(3_000_000), ..request.clone() },
        v1::PayOfferRequest { payer_note: "another cake".into(), ..request },
    ] {
        let refusal = Error::from(client.pay_offer(other).await.unwrap_err());
        assert!(refusal.to_string().contains("in doubt under rule key-in-use"), "{refusal}");
    }

    // Alice claims our refund.
    let request = v1::CreateRefundRequest {
        amount_msat: 500_000,
        description: "sorry".into(),
        idempotency_key: fresh_key(),
        ..Default::default()
    };
    let made = client.create_refund(request).await.unwrap().into_inner();
    assert_eq!(made.payment.as_ref().unwrap().status(), PaymentStatus::Pending);
    let listed = client.list_payments(v1::ListPaymentsRequest::default()).await.unwrap().into_inner().payments;
    assert_eq!((listed[0].kind(), listed[0].refund.as_str()), (PaymentKind::Refund, ""), "a reader could claim it");
    let hidden = "SELECT FROM holdfast_public.payments WHERE kind = 'refund' AND offer IS NULL";
    scene.postgres().client().await.unwrap().query_one(hidden, &[]).await.unwrap();
    let refund = Refund::from_str(&made.refund).unwrap();
    let node = alice.node().clone();
    tokio::task::spawn_blocking(move || node.bolt12_payment().request_refund_payment(&refund)).await.unwrap().unwrap();
    let id = made.payment.unwrap().payment_id;
    let sent = paid(&scene, |payment| payment.payment_id == id).await.unwrap();
    assert_eq!((sent.kind(), sent.amount_msat, sent.refund), (PaymentKind::Refund, Some(500_000), made.refund));

    // The signers refuse the invoice for a refund above the allowance, and the payment names their rule.
    let request =
        v1::CreateRefundRequest { amount_msat: 150_000_000, idempotency_key: fresh_key(), ..Default::default() };
    let made = client.create_refund(request).await.unwrap().into_inner();
    let refund = Refund::from_str(&made.refund).unwrap();
    let node = alice.node().clone();
    tokio::task::spawn_blocking(move || node.bolt12_payment().request_refund_payment(&refund)).await.unwrap().unwrap();
    let id = made.payment.unwrap().payment_id;
    let failed = ended(&scene, PaymentStatus::Failed, |payment| payment.payment_id == id).await.unwrap();
    assert_eq!(failed.failure_reason(), v1::FailureReason::Refused);
    assert!(failed.advice.starts_with("refused by rule payment-covered"), "{failed:?}");

    // We claim alice's refund.
    let node = alice.node().clone();
    let refund =
        tokio::task::spawn_blocking(move || node.bolt12_payment().initiate_refund(400_000, 3600, None, None, None));
    let refund = refund.await.unwrap().unwrap().to_string();
    let wait = Some(duration(Duration::from_secs(30)));
    let request = v1::ClaimRefundRequest { refund, label: "back".into(), wait, ..Default::default() };
    let claimed = client.claim_refund(request).await.unwrap().into_inner();
    assert_eq!((claimed.status(), claimed.amount_msat), (PaymentStatus::Succeeded, Some(400_000)), "{claimed:?}");
    assert_eq!((claimed.kind(), claimed.label.as_str()), (PaymentKind::Refund, "back"));

    // These need no deployment of their own.
    input::pasted_payees_are_paid(&scene).await;
    input::extreme_values_are_refused_with_a_reason(&scene).await;
    input::an_offer_that_is_too_large_is_still_listed(&scene, &ours.offer_id).await;
}

/// Waits until a matching payment has succeeded, and returns it.
async fn paid(scene: &Scene, is_it: impl Fn(&v1::Payment) -> bool) -> Result<v1::Payment> {
    ended(scene, PaymentStatus::Succeeded, is_it).await
}

async fn ended(scene: &Scene, status: PaymentStatus, is_it: impl Fn(&v1::Payment) -> bool) -> Result<v1::Payment> {
    let found = async || {
        let payments = scene.payments().await?;
        let found = payments.iter().find(|payment| is_it(payment) && payment.status() == status);
        Ok(found.map_or_else(|| Probe::Waiting(format!("{payments:?}")), |payment| Probe::Ready(payment.clone())))
    };
    scene.wait_for("a payment", Duration::from_secs(60), found).await
}
