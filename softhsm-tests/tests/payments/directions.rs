//! Payments that we send, receive and forward.

use bitcoin::hashes::{Hash, sha256};
use holdfast_local::Outcome;
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::Scene;

#[tokio::test(flavor = "multi_thread")]
async fn p5_sent_received_and_forwarded_payments_settle_once_on_both_sides() {
    let scene = Scene::with_channels().await.unwrap();
    let alice = scene.alice();
    let info = scene.info().await.unwrap();
    assert_eq!((info.usable_channel_count, info.network()), (2, v1::Network::Regtest));

    let mut stream = scene.stream().await.unwrap();
    stream.each_lane_pays(&scene, 5).await.unwrap();
    let (sent, summary) = stream.finish(&scene).await.unwrap();
    let failed: Vec<_> = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Failed { .. })).collect();
    assert!(failed.is_empty(), "no payment may fail: {failed:?}");
    for from in ["ours", "alice", "bob"] {
        assert!(
            sent.iter().any(|sent| sent.from == from) && sent.iter().any(|sent| sent.to == from),
            "{from}: {sent:?}"
        );
    }
    assert!(summary.fees_earned_msat > 0, "forwards must earn fees: {summary:?}");

    let payment = scene.keysend(alice, 123_456).await.unwrap();
    assert_eq!(payment.kind(), v1::PaymentKind::Keysend);
    let preimage = hex::decode(&payment.preimage).unwrap();
    let hash = sha256::Hash::hash(&preimage).to_byte_array();
    assert_eq!(hex::encode(hash), payment.payment_hash, "the preimage must prove the payment");
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_an_invoice_is_paid_once_even_if_the_call_is_repeated() {
    let scene = Scene::with_channels().await.unwrap();
    let alice = scene.alice();
    let invoice = alice.invoice(1_000_000, "once").await.unwrap();
    let before = scene.balances().await.unwrap();
    let request = scene.ordered(&invoice).await.unwrap();
    let pay = async || scene.leader().await.unwrap().1.pay_invoice(request.clone()).await;
    let (one, other) = tokio::join!(pay(), pay());
    assert!(one.is_ok() || other.is_ok(), "{one:?} {other:?}");
    // A repeated call returns the same payment or an error. It never pays twice.
    let _ = pay().await;
    let paid = scene.payments().await.unwrap();
    let paid: Vec<_> = paid.iter().filter(|payment| payment.invoice == invoice).collect();
    assert_eq!(paid.len(), 1, "{paid:?}");
    let after = scene.balances().await.unwrap();
    assert_eq!(after.totals["alice"], before.totals["alice"] + 1_000_000);
}
