//! One customer pays another through a service that wraps the invoice: it shows a hold invoice with the same hash.

use anyhow::Result;
use bitcoin::Amount;
use holdfast_local::{Deployment, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, rest::Rest};
use serde_json::{Value, json};

use super::{
    routes::{SEND, part},
    tracking::{hash, track},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_wrapped_invoice_of_our_own_is_refused_only_with_receipts() -> Result<()> {
    const AMOUNT_MSAT: u64 = 5_000_000;
    const WHY: &str = "has the hash of an invoice of this node";

    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let service = scene.alice();
    scene.fund_all(3, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_to(service, 2_000_000).await?;
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "50000sat"]);
    let wrap = async || {
        let original = scene.invoice(AMOUNT_MSAT, "a deposit").await?.invoice;
        let wrapped = service.hold_invoice(AMOUNT_MSAT, hash(&original)).await?;
        anyhow::Ok((original, wrapped))
    };
    let (_, wrapped) = wrap().await?;
    let request = v1::PayInvoiceRequest { wait: Some(Default::default()), ..scene.ordered(&wrapped).await? };
    scene.leader().await?.1.pay_invoice(request).await?;
    let is_held = async || Ok(Probe::when(service.holds(hash(&wrapped)), (), String::new));
    scene.wait_for("the payment to reach the service", PROMPT, is_held).await?;
    service.fail(hash(&wrapped)).await?;
    scene.in_flight(0).await?;

    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "spend", &[])?;
    let is_demanded = async || {
        let rows = scene.postgres().client().await?.query("SELECT FROM holdfast.receipt_demand", &[]).await?;
        Ok(Probe::when(!rows.is_empty(), (), String::new))
    };
    scene.wait_for("the demand for receipts", PROMPT, is_demanded).await?;

    let (original, wrapped) = wrap().await?;
    let said = scene.fails(&["pay", &wrapped, "--wait", "1s"]);
    assert!(said.contains(WHY), "{said}");
    let routed = part(&rest, &[service], &wrapped, AMOUNT_MSAT).await?;
    for (route, request) in [("POST /v2/router/send", json!({ "payment_request": wrapped })), (SEND, routed)] {
        let (_, answer) = rest.call(route, request).await?;
        assert!(answer.to_string().contains(WHY), "{route}: {answer}");
        assert_eq!(rest.open(&track(&wrapped), Value::Null).await?.result().await?["status"], "FAILED");
    }
    assert!(!service.holds(hash(&wrapped)));

    // The remedy that the refusal names.
    rest.ok("POST /v2/router/send", json!({ "payment_request": original, "allow_self_payment": true })).await?;
    assert_eq!(rest.get(&format!("/v1/invoice/{}", hash(&original))).await?["state"], "SETTLED");
    Ok(())
}
