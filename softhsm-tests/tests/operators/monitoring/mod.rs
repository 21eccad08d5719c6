//! Metrics, traces, dashboards, alerts and the status page of a running deployment.

mod browser;
mod collector;
mod metrics;
mod page;
mod prometheus;
mod reference;
mod traces;
mod trouble;

use std::{fs, os::unix::fs::PermissionsExt};

use anyhow::Result;
use holdfast_local::{Deployment, Gateway, Probe, web};
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration, rest::Rest};

/// One deployment for all checks, because each looks at the same payments and the same takeover.
#[tokio::test(flavor = "multi_thread")]
async fn monitoring_matches_the_documentation() {
    let builder = Deployment::builder().replicas(2).fronts(1).counterparties(&["alice", "bob"]).durable(false);
    let scene = Scene::start(builder).await.unwrap().open_channels().await.unwrap();
    let collector = collector::Collector::start().await.unwrap();
    send_traces_to(&scene, &collector.endpoint).await.unwrap();

    let gateway = start_gateway(&scene).await.unwrap();
    let prometheus = scene.explain(prometheus::Prometheus::start(&scene, &gateway).await).unwrap();

    let alice = scene.alice();
    scene.pay(&alice.invoice(1_500_000, "the term's first signature").await.unwrap()).await.unwrap();
    scene.receive(scene.bob(), 2_000_000).await.unwrap();
    // An HTLC that waits for its channel is signed outside of its call's trace.
    scene.balances().await.unwrap();
    scene.pay(&alice.invoice(1_500_000, "seen from outside").await.unwrap()).await.unwrap();
    // The liquidity changes until the HTLC has gone, and the metrics are compared with it below.
    scene.balances().await.unwrap();
    scene.explain(traces::one_trace_covers_pay_commit_and_signer(&scene, &collector).await).unwrap();

    scene
        .explain(metrics::every_name_is_documented_and_every_documented_name_is_served(&scene, &gateway).await)
        .unwrap();
    scene.explain(metrics::metrics_match_the_node(&scene).await).unwrap();
    scene.explain(page::leader_and_standby_show_the_same_cluster(&scene).await).unwrap();
    scene.explain(browser::shows_the_page(&scene).await).unwrap();
    // Some queries have data only while an HTLC is in flight.
    scene.hold(scene.bob(), alice, 31_000).await.unwrap();
    prometheus.has_data_for_everything(&scene).await.unwrap();
    scene.explain(trouble::a_refusal_is_counted_and_fires_an_alert(&scene, &prometheus).await).unwrap();
    let told = trouble::a_missing_signer_is_reported_while_the_node_waits_for_it(&scene, &prometheus).await;
    scene.explain(told).unwrap();
}

/// Some of its metrics appear only with a call, or with an attempt at a webhook.
async fn start_gateway(scene: &Scene) -> Result<Gateway> {
    let secret = scene.folder().join("webhook.secret");
    fs::write(&secret, format!("whsec_{}", "A".repeat(32)))?;
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600))?;
    let url = format!("http://{}/", scene.signer().health());
    let gateway = scene
        .start_gateway("gateway", &format!("[webhooks.shop]\nurl = '{url}'\nsecret_file = 'webhook.secret'\n"))
        .await?;
    let rest = Rest::with_role(&gateway, "invoice", &[])?;
    let has_tried = async || {
        rest.ok("POST /v1/invoices", serde_json::json!({})).await?;
        let deliveries =
            web::metric(&get(&gateway.health(), "/metrics").await?, "holdfast_gateway_webhook_deliveries_total");
        Ok(Probe::when(deliveries.is_some(), (), || "it has counted none".into()))
    };
    scene.wait_for("an attempt at the webhook", PROMPT, has_tried).await?;
    Ok(gateway)
}

/// Configures all programs to send traces to the collector, and restarts them.
async fn send_traces_to(scene: &Scene, endpoint: &str) -> Result<()> {
    let table = format!("\n[telemetry]\notlp_endpoint = \"{endpoint}\"\n");
    add_to_configuration(scene.signer().configuration(), &table)?;
    scene.signer().kill()?;
    scene.signer().start().await?;
    for replica in scene.replicas() {
        add_to_configuration(replica.configuration(), &table)?;
    }
    scene.restart_replicas().await?;
    scene
        .wait_for("channels to be usable after the restarts", PROMPT, async || {
            let info = scene.info().await?;
            Ok(Probe::when(info.usable_channel_count == 2, (), || format!("{info:?}")))
        })
        .await
}

/// Gets `path` from a health listener, which must answer 200.
async fn get(address: &str, path: &str) -> Result<String> {
    let answer = web::get(address, path).await?;
    anyhow::ensure!(answer.status == 200, "{address}{path}: {} {}", answer.status, answer.body);
    Ok(answer.body)
}
