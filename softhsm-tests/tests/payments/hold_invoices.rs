//! Hold invoices: settled after a takeover, returned before their deadline, and cancelled.

use std::time::Duration;

use anyhow::Result;
use holdfast_local::{Client, Counterparty, Outcome, Probe};
use holdfast_proto::node::v1::{self, PaymentStatus};
use holdfast_softhsm_tests::{PROMPT, Scene, secret};
use ldk_node::lightning_types::payment::PaymentHash;

const AMOUNT_MSAT: i64 = 3_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_held_payment_survives_a_takeover_and_never_closes_a_channel() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let before = scene.balances().await.unwrap();

    // Three hold invoices: with a hash of our own, with one from the node, and one that nobody pays.
    let (preimage, hash) = secret();
    let hash = hex::encode(hash);
    let settled = hold(&scene, &hash).await;
    assert_eq!(settled.payment_hash, hash);
    let guarded = hold(&scene, "").await;
    let unpaid = hold(&scene, "").await;

    let (to_settle, to_guard) = (pay(alice, &settled).await, pay(bob, &guarded).await);
    let first = status(&scene, &settled, PaymentStatus::Held).await.unwrap();
    let second = status(&scene, &guarded, PaymentStatus::Held).await.unwrap();
    assert!(first.cancel_height.is_some() && first.preimage.is_empty(), "{first:?}");

    // The leader dies. The next one can still settle the payment.
    let (leader, _) = scene.leader().await.unwrap();
    leader.kill().unwrap();
    let request = v1::SettleInvoiceRequest { preimage: "00".repeat(32), payment_hash: String::new() };
    let refusal = ask_settle(&scene, request).await.unwrap_err();
    assert!(format!("{refusal:#}").contains("no hold invoice"), "{refusal:#}");
    let request = v1::SettleInvoiceRequest { payment_hash: hash.clone(), ..Default::default() };
    let refusal = ask_settle(&scene, request).await.unwrap_err();
    assert!(format!("{refusal:#}").contains("preimage"), "{refusal:#}");
    let request = v1::SettleInvoiceRequest { preimage: hex::encode(preimage), ..Default::default() };
    let payment = ask_settle(&scene, request.clone()).await.unwrap();
    assert_eq!((payment.status(), payment.amount_msat), (PaymentStatus::Succeeded, Some(AMOUNT_MSAT)), "{payment:?}");
    assert_eq!(payment.preimage, hex::encode(preimage));
    assert_eq!(ask_settle(&scene, request).await.unwrap(), payment, "settling again must change nothing");
    assert!(matches!(alice.outcome(to_settle, PROMPT).await.unwrap(), Outcome::Succeeded { .. }));
    leader.start().await.unwrap();

    // Nobody settles the second one. The node returns it before the channel would have to be closed.
    let height = scene.bitcoind().height().await.unwrap();
    let blocks = second.cancel_height.unwrap().unsigned_abs().saturating_sub(height);
    scene.mine(blocks).await.unwrap();
    let cancelled = status(&scene, &guarded, PaymentStatus::Failed).await.unwrap();
    assert_eq!(cancelled.failure_reason(), v1::FailureReason::HoldExpired, "{cancelled:?}");
    let outcome = bob.outcome(to_guard, PROMPT).await.unwrap();
    assert!(matches!(outcome, Outcome::Failed { .. }), "{outcome:?}");
    let request = v1::SettleInvoiceRequest { payment_hash: guarded.payment_hash.clone(), ..Default::default() };
    assert!(ask_settle(&scene, request).await.is_err(), "a returned payment cannot be settled");

    // The operator cancels the third one, so nobody can pay it any more.
    let (_, mut client) = scene.leader().await.unwrap();
    let request = v1::CancelInvoiceRequest { payment_hash: unpaid.payment_hash.clone() };
    let payment = client.cancel_invoice(request).await.unwrap().into_inner();
    assert_eq!(payment.status(), PaymentStatus::Failed);
    let outcome = alice.outcome(pay(alice, &unpaid).await, PROMPT).await.unwrap();
    assert!(matches!(outcome, Outcome::Failed { .. }), "{outcome:?}");

    // If the node knows the preimage, the hash is enough to settle. The payer returns the invoice's metadata.
    let own = v1::CreateInvoiceRequest { metadata: "c0ffee".into(), ..hold_request("") };
    let own = scene.leader().await.unwrap().1.create_invoice(own).await.unwrap().into_inner();
    let paid = pay(bob, &own).await;
    status(&scene, &own, PaymentStatus::Held).await.unwrap();
    let request = v1::SettleInvoiceRequest { payment_hash: own.payment_hash.clone(), ..Default::default() };
    let payment = ask_settle(&scene, request).await.unwrap();
    assert_eq!((payment.status(), payment.metadata.as_str()), (PaymentStatus::Succeeded, "c0ffee"), "{payment:?}");
    assert!(matches!(bob.outcome(paid, PROMPT).await.unwrap(), Outcome::Succeeded { .. }));

    let after = scene.balances().await.unwrap();
    assert_eq!(after.channels.len(), before.channels.len(), "no channel may be closed");
    assert_eq!(after.totals["ours"], before.totals["ours"] + 2 * AMOUNT_MSAT as u64);
    assert!(alice.closed().is_empty() && bob.closed().is_empty());
}

fn hold_request(payment_hash: &str) -> v1::CreateInvoiceRequest {
    v1::CreateInvoiceRequest {
        amount_msat: Some(AMOUNT_MSAT),
        description: "held".into(),
        hold: true,
        payment_hash: payment_hash.into(),
        final_cltv_delta: Some(60),
        ..Default::default()
    }
}

async fn hold(scene: &Scene, payment_hash: &str) -> v1::Invoice {
    let (_, mut client) = scene.leader().await.unwrap();
    client.create_invoice(hold_request(payment_hash)).await.unwrap().into_inner()
}

async fn pay(from: &Counterparty, invoice: &v1::Invoice) -> PaymentHash {
    from.pay(&invoice.invoice).await.unwrap()
}

async fn ask_settle(scene: &Scene, request: v1::SettleInvoiceRequest) -> Result<v1::Payment> {
    let ask = async |mut client: Client| client.settle_invoice(request.clone()).await;
    scene.operator().ask("settling", Duration::from_secs(60), ask).await
}

pub async fn status(scene: &Scene, invoice: &v1::Invoice, status: PaymentStatus) -> Result<v1::Payment> {
    let look = async || {
        let ask = async |mut client: Client| {
            client
                .get_payment(v1::GetPaymentRequest { payment_id: invoice.payment_hash.clone(), ..Default::default() })
                .await
        };
        let payment = scene.operator().ask("a payment", PROMPT, ask).await?;
        Ok(Probe::when(payment.status() == status, payment.clone(), || format!("{payment:?}")))
    };
    scene.wait_for(&format!("a payment to be {status:?}"), PROMPT, look).await
}
