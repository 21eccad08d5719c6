//! The doctor, the drill, the status page and `/readyz` agree about the parts that a replica does not call itself.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result};
use axum::Router;
use holdfast_local::{Deployment, Probe, ports::Port, process::Process, wait::wait_for, web};
use holdfast_proto::{identity::Role, pki};
use holdfast_softhsm_tests::{BRIEF, Scene, add_to_configuration, rest::Rest};
use serde_json::json;
use tokio::net::TcpListener;

#[tokio::test(flavor = "multi_thread")]
async fn p10_missing_fronts_are_reported_and_keep_the_leader_in_its_load_balancer() -> Result<()> {
    let scene =
        Scene::start(Deployment::builder().replicas(2).fronts(1).counterparties(&["alice"]).durable(false)).await?;
    let front = &scene.fronts()[0];
    let health = scene.leader().await?.0.health();
    finds(&scene, "front-single", &["risk"]).await?;
    finds(&scene, "standby-fronts", &[]).await?;

    front.kill()?;
    finds(&scene, "front-none", &["outage"]).await?;
    let ready = web::get(&health, "/readyz").await?;
    assert!(ready.status == 200 && ready.body.contains("outage [front-none]"), "{}", ready.body);
    assert_eq!(web::get(&health, "/readyz?strict").await?.status, 503);
    let page = web::get(&health, "/").await?.body;
    assert!(page.contains("role bad") && page.contains("none follows the leader"), "{page}");
    assert!(failed_steps(&scene)?.contains("none follows the leader"));
    let paid = scene.cli(&["pay", &scene.alice().invoice(1_000_000, "tea").await?]);
    assert!(String::from_utf8_lossy(&paid.stdout).contains("start a front"), "{paid:?}");

    // The standby moves to a port that the front does not know.
    let standby = scene.standby().await?;
    let elsewhere = Port::lease()?;
    let mut config: toml::Table = fs::read_to_string(standby.configuration())?.parse()?;
    config["fronts"]["listen"] = elsewhere.address().to_string().into();
    fs::write(standby.configuration(), config.to_string())?;
    standby.kill()?;
    standby.start().await?;
    front.start().await?;
    assert!(!web::get(&health, "/readyz").await?.body.contains("front-none"));
    finds(&scene, "standby-fronts", &["risk"]).await?;
    drill_passes(&scene).await?;
    let report = scene.ok(&["drill"]).to_string();
    assert!(report.contains("no front reaches"), "{report}");
    assert!(!standby.leads().await?);

    add_to_configuration(standby.configuration(), "[doctor.acknowledged]\nstandby-fronts = 'a load balancer'\n")?;
    standby.kill()?;
    standby.start().await?;
    drill_passes(&scene).await?;
    let report = scene.ok(&["drill", "--keep-leader"]).to_string();
    assert!(!report.contains("no front reaches"), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_sees_webhooks_screeners_and_the_guards_servers() -> Result<()> {
    let builder = Deployment::builder().replicas(1).signers(2).guard_standby().durable(false);
    let scene = Scene::start(builder.node_tables("[channels]\naccept_unscreened = false\n")).await?;
    finds(&scene, "screener-none", &["outage"]).await?;

    let secret = scene.folder().join("shop.secret");
    fs::write(&secret, format!("whsec_{}\n", "A".repeat(32)))?;
    fs::set_permissions(&secret, Permissions::from_mode(0o600))?;
    let receiver = Port::lease()?;
    let table = format!("[webhooks.shop]\nurl = 'http://{}/'\nsecret_file = 'shop.secret'\n", receiver.address());
    let gateway = scene.start_gateway("gateway-1", &table).await?;
    let has_begun =
        async || Ok(Probe::when(gateway.process().log_tail(99).contains("delivering events"), (), String::new));
    scene.wait_for("the gateway to deliver", PATIENCE, has_begun).await?;
    Rest::with_role(&gateway, "invoice", &[])?.ok("POST /holdfast/v1/invoices", json!({})).await?;
    finds(&scene, "webhook-failing", &["outage"]).await?;
    let listener = TcpListener::bind(receiver.address()).await?;
    tokio::spawn(axum::serve(listener, Router::new().fallback(async || ())).into_future());

    finds(&scene, "guard-down", &[]).await?;
    scene.guard_standby().kill()?;
    finds(&scene, "guard-down", &["risk"]).await?;
    // It was the only standby, so the guard cannot commit.
    finds(&scene, "signer-down", &["outage", "outage"]).await?;
    scene.guard_standby().start().await?;
    finds(&scene, "guard-down", &[]).await?;
    finds(&scene, "webhook-failing", &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificates_are_reported_while_old_connections_still_work() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).fronts(1).durable(false)).await?;
    let gateway = scene.start_gateway("gateway-1", "").await?;
    let front = &scene.fronts()[0];
    let replica = &scene.replicas()[0];
    finds(&scene, "certificate", &[]).await?;
    let expire = async |role, name: &str, process: &Process, configuration: &Path, health: String, status| {
        let config: toml::Table = fs::read_to_string(configuration)?.parse()?;
        let [authority, out] = ["pki-authority", "short"].map(|folder| scene.folder().join(folder));
        let new = pki::issue(&authority, role, name, &out, BRIEF)?;
        for (key, file) in [("key", new.key), ("certificate", new.certificate)] {
            fs::rename(file, config["tls"][key].as_str().unwrap())?;
        }
        // A program ignores a new certificate that has expired already.
        let has_read = async || {
            web::get(&health, "/readyz").await?;
            let log = fs::read_to_string(process.log())?;
            Ok(Probe::when(log.contains("the certificate was renewed"), (), || process.log_tail(3)))
        };
        wait_for(&format!("{name} to read its new certificate"), BRIEF, has_read).await?;
        let says_so = async || {
            let ready = web::get(&health, "/readyz").await?;
            Ok(Probe::when(ready.status == status && ready.body.contains("has expired"), (), || ready.body.clone()))
        };
        scene.wait_for(&format!("/readyz of {name} to say so"), PATIENCE, says_so).await
    };

    tokio::try_join!(
        expire(Role::Front, front.name(), front.process(), front.configuration(), front.health(), 200),
        expire(Role::Operator, "gateway", gateway.process(), gateway.configuration(), gateway.health(), 200),
    )?;
    finds(&scene, "certificate", &["outage", "outage"]).await?;

    scene.skip_last_ledger_check();
    let signer = scene.signer();
    tokio::try_join!(
        expire(Role::Replica, replica.name(), replica.process(), replica.configuration(), replica.health(), 503),
        expire(Role::Signer, signer.name(), signer.process(), signer.configuration(), signer.health(), 503),
    )?;
    Ok(())
}

const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until the findings of this check have exactly these severities.
async fn finds(scene: &Scene, check: &str, severities: &[&str]) -> Result<()> {
    let is_found = async || {
        let report = super::report(&scene.cli(&["doctor"]))?;
        let found = report["findings"].as_array().context("no findings")?.iter().filter(|it| it["check"] == check);
        let is_right = found.filter_map(|it| it["severity"].as_str()).eq(severities.iter().copied());
        Ok(Probe::when(is_right, (), || report["findings"].to_string()))
    };
    scene.wait_for(&format!("{check} to be {severities:?}"), PATIENCE, is_found).await
}

async fn drill_passes(scene: &Scene) -> Result<()> {
    let is_so = async || failed_steps(scene).map(|failed| Probe::when(failed.is_empty(), (), || failed.clone()));
    scene.wait_for("the drill to pass", PATIENCE, is_so).await
}

fn failed_steps(scene: &Scene) -> Result<String> {
    let report = super::report(&scene.cli(&["drill", "--keep-leader"]))?;
    let failed = report["steps"].as_array().context("no steps")?.iter().filter(|step| step["result"] == "failed");
    Ok(failed.filter_map(|step| step["detail"].as_str()).collect())
}
