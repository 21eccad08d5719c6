//! What repetitions and tracking say of a payment. These run in the scene of [`history`](super::history).

use anyhow::Result;
use base64::{Engine, prelude::BASE64_URL_SAFE};
use holdfast_local::{Gateway, Probe};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, text},
};
use ldk_node::{
    lightning_invoice::{Bolt11Invoice, Bolt11InvoiceDescription, Description},
    lightning_types::payment::PaymentHash,
};
use serde_json::{Value, json};

const PAY: &str = "POST /holdfast/v1/payments/invoice";

/// The signer stalls, and the gateway and the leader die. The budget has no room for a second charge.
pub async fn a_repetition_gets_the_first_outcome(scene: &Scene, gateways: &[Gateway; 2]) -> Result<()> {
    let (token, day) = (gateways[0].token("spend", &["--max-daily", "80000sat"])?, today());
    let [first, second] = [Rest::of(&gateways[0])?.bearer(&token), Rest::of(&gateways[1])?.bearer(&token)];
    let invoice = scene.alice().invoice(50_000_000, "once").await?;
    let request = json!({ "invoice": invoice, "idempotency_key": "melt-1" });
    let (leader, _) = scene.leader().await?;
    scene.signer().process().freeze()?;
    let dies = async {
        let is_listed =
            async || Ok(Probe::when(scene.payments().await?.iter().any(|it| it.invoice == invoice), (), String::new));
        scene.wait_for("the payment's row", PROMPT, is_listed).await?;
        gateways[0].process().kill()
    };
    let (lost, died) = tokio::join!(first.ok(PAY, request.clone()), dies);
    died?;
    assert!(lost.is_err(), "{lost:?}");
    assert_eq!(second.open(&track(&invoice), Value::Null).await?.result().await?["status"], "IN_FLIGHT");
    leader.kill()?;
    scene.signer().process().thaw()?;
    for _ in 0..2 {
        assert_eq!(second.ok(PAY, request.clone()).await?["status"], "PAYMENT_STATUS_SUCCEEDED");
    }
    budget_is(scene, &second, 30_000_000, day).await?;
    gateways[0].start().await
}

pub async fn a_refusal_is_a_failure_and_stops_no_later_call(scene: &Scene, gateways: &[Gateway; 2]) -> Result<()> {
    let unlimited = Rest::with_role(&gateways[1], "spend", &[])?;
    for limit in ["--max-payment", "--max-daily"] {
        let limited = Rest::with_role(&gateways[0], "spend", &[limit, "1000sat"])?;
        let invoice = scene.alice().invoice(2_000_000, "too much").await?;
        let request = json!({ "invoice": invoice, "idempotency_key": limit });
        assert_eq!(unlimited.call(&track(&invoice), Value::Null).await?.0, 404);
        let (_, refusal) = limited.call(PAY, request.clone()).await?;
        assert!(refusal.to_string().contains("rule token-"), "{refusal}");
        assert_eq!(limited.ok(&track(&invoice), Value::Null).await?["result"]["status"], "FAILED");
        assert_eq!(unlimited.ok(PAY, request).await?["status"], "PAYMENT_STATUS_SUCCEEDED");
    }
    let description = Bolt11InvoiceDescription::Direct(Description::empty());
    let expired = scene.alice().node().bolt11_payment().receive(1000, &description, 0)?.to_string();
    let too_large = scene.alice().invoice(3_000_000_000, "more than the channel").await?;
    for (invoice, says) in [(expired, "invoice expired"), (too_large, "FAILURE_REASON_INSUFFICIENT_BALANCE")] {
        let (_, answer) = unlimited.call("POST /v2/router/send", json!({ "payment_request": invoice })).await?;
        assert!(answer.to_string().contains(says), "{answer}");
        assert_eq!(unlimited.ok(&track(&invoice), Value::Null).await?["result"]["status"], "FAILED");
        let payment = scene.payments().await?.into_iter().find(|it| it.invoice == invoice);
        assert!(payment.as_ref().is_some_and(|it| !it.advice.is_empty()), "{payment:?}");
    }
    Ok(())
}

/// Checks what the token has left, unless `day` has ended.
pub async fn budget_is(scene: &Scene, rest: &Rest, left_msat: u64, day: u64) -> Result<()> {
    let request = json!({ "payment_request": scene.alice().invoice(9_000_000_000, "beyond the budget").await? });
    let (_, refusal) = rest.call("POST /v2/router/send", request).await?;
    let says = text(&refusal["error"]["message"]);
    assert!(says.contains(&format!("has {left_msat}msat left")) || today() != day, "not {left_msat}: {says}");
    Ok(())
}

pub fn today() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400
}

pub fn hash(invoice: &str) -> PaymentHash {
    PaymentHash(*invoice.parse::<Bolt11Invoice>().unwrap().payment_hash().as_ref())
}

/// The route that tracks the payment of an invoice.
pub fn track(invoice: &str) -> String {
    format!("GET /v2/router/track/{}", BASE64_URL_SAFE.encode(hash(invoice).0))
}
