//! Metrics, alerts and the status page show trouble: a refusal by the signer, and a signer that is unavailable.

use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_local::{
    Outcome, Probe,
    web::{self, metric},
};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};

use super::{get, prometheus::Prometheus};

/// More than the signer allows.
const FEE_RATE_SAT_PER_VB: &str = "5000";
const SEEN: Duration = Duration::from_secs(30);

pub async fn a_refusal_is_counted_and_fires_an_alert(scene: &Scene, prometheus: &Prometheus) -> Result<()> {
    let address = scene.alice().new_address().await?.to_string();
    let refused = scene.fails(&["wallet", "send", &address, "100000sat", "--fee-rate", FEE_RATE_SAT_PER_VB]);
    ensure!(refused.contains("onchain-fee"), "{refused}");
    let text = get(&scene.signer().health(), "/metrics").await?;
    ensure!(metric(&text, "holdfast_signer_refusals_total{rule=\"onchain-fee\"}") == Some(1.0), "{text}");
    let firing = "ALERTS{alertname=\"HoldfastRefusals\",alertstate=\"firing\",rule=\"onchain-fee\"}";
    prometheus.answers(scene, "the alert of a refusal", firing).await?;
    let shown = prometheus.query_of("holdfast-signer.json", "Refusals by rule")?;
    prometheus.answers(scene, "the refusal on its panel", &format!("{shown} == 1 or {shown} > 1")).await?;
    Ok(())
}

/// While a payment in each direction waits for the signer, metrics, the page and `/readyz` still answer and report it.
pub async fn a_missing_signer_is_reported_while_the_node_waits_for_it(
    scene: &Scene,
    prometheus: &Prometheus,
) -> Result<()> {
    let (alice, bob) = (scene.alice(), scene.bob());
    let (leader, mut client) = scene.leader().await?;
    let ours = scene.invoice(1_000_000, "while the signer is unavailable").await?.invoice;
    let theirs = scene.ordered(&alice.invoice(1_000_000, "as well").await?).await?;

    scene.signer().kill()?;
    let hash = bob.pay(&ours).await?;
    let paying = tokio::spawn(async move { client.pay_invoice(theirs).await });
    for replica in scene.replicas() {
        let (leads, health) = (replica.name() == leader.name(), replica.health());
        let told = async || {
            let (text, page) = (get(&health, "/metrics").await?, get(&health, "/").await?);
            let ready = web::get(&health, "/readyz").await?;
            // Only a leader can hang in a call to the signer.
            let stuck = metric(&text, "holdfast_snapshot_age_seconds").unwrap_or(0.0) > 3.0;
            let told = metric(&text, "holdfast_part_up{part=\"signer\"}") == Some(0.0)
                && page.contains(if leads { "leads, and waits" } else { "cannot lead now" })
                && ready.status == 503
                && ready.body.contains("signer");
            Ok(Probe::when(told && (leads || !stuck), (), || format!("{}\n{text}\n{page}", ready.body)))
        };
        scene.wait_for(&format!("{} to report that the signer is unavailable", replica.name()), SEEN, told).await?;
    }
    for alert in ["HoldfastNoSigner", "HoldfastPartAway"] {
        prometheus.answers(scene, alert, &format!("ALERTS{{alertname=\"{alert}\"}}")).await?;
    }
    scene.signer().start().await?;
    let outcome = scene.explain(bob.outcome(hash, PROMPT).await)?;
    ensure!(matches!(outcome, Outcome::Succeeded { .. }), "bob's payment: {outcome:?}");
    let paid = paying.await??.into_inner();
    ensure!(paid.status() == v1::PaymentStatus::Succeeded, "our payment: {paid:?}");
    Ok(())
}
