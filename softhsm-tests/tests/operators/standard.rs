//! The tests' node has every protection, and one that is configured by hand has the signers' limits.

use std::{collections::BTreeSet, fs, time::Instant};

use anyhow::{Context, Result};
use holdfast_local::Deployment;
use holdfast_proto::{identity::Role, pki};
use holdfast_softhsm_tests::Scene;
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn a_test_gets_every_protection_without_asking() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    assert_eq!(missing_protections(&scene.cli(&["doctor"]).stdout)?, BTreeSet::new());

    let authority = scene.folder().join("pki-authority");
    let unlisted = pki::issue(&authority, Role::Operator, "eve", &scene.folder().join("eve"), pki::LEAF_LIFETIME)?;
    let [certificate, key] = [unlisted.certificate, unlisted.key].map(|file| file.display().to_string());
    for command in [&["balance"][..], &["signer", "pause"]] {
        let output = scene.cli(&[command, &["--cert", &certificate, "--key", &key]].concat());
        assert_eq!(output.status.code(), Some(77), "{command:?}: {output:?}");
    }

    let pins = scene.folder().join("pins.toml");
    let [ours, another] = [scene.node_id().await?, scene.alice().node_id()].map(|id| id.to_string());
    fs::write(&pins, fs::read_to_string(&pins)?.replace(&ours, &another))?;
    let refusal = scene.fails(&["invoice", "create", "5sat"]);
    assert!(refusal.contains("`pins`"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_node_configured_by_hand_has_limits_and_pays_through_a_takeover() -> Result<()> {
    let builder = Scene::builder().default_allowance().configured_by_hand();
    let scene = Scene::start(builder).await?.open_channels().await?;
    let missing = missing_protections(&scene.cli(&["doctor"]).stdout)?;
    assert_eq!(missing, ["approvers-unset", "operator-roles", "pins-unset", "watchtower"].into());
    let limits = scene.ok(&["signer", "limits", "show"]);
    assert_eq!([&limits["loss_bound_sat"], &limits["channel_places"]], [25_000_000, 32], "{limits}");

    let mut stream = scene.stream().await?;
    stream.settles_after(&scene, Instant::now()).await?;
    scene.take_over().await?;
    stream.settles_after(&scene, Instant::now()).await?;
    stream.finish(&scene).await?;
    scene.check_journal(&["term"])
}

/// Returns the findings in the output of `holdfast doctor --json` that name a missing protection.
pub fn missing_protections(report: &[u8]) -> Result<BTreeSet<&'static str>> {
    const CHECKS: [&str; 5] = ["watchtower", "operator-roles", "gateway-uncapped", "approvers-unset", "pins-unset"];
    let report: Value = serde_json::from_slice(report)?;
    let findings = report["findings"].as_array().with_context(|| format!("no findings in {report}"))?;
    anyhow::ensure!(findings.iter().all(|found| found["severity"] != "outage"), "the node is down: {report:#}");
    Ok(CHECKS.into_iter().filter(|check| findings.iter().any(|found| found["check"] == *check)).collect())
}
