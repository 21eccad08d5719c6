//! The metrics that the programs serve are those in docs/reference/metrics.md, and have the right values.

use std::{collections::BTreeSet, fs, path::Path};

use anyhow::{Context, Result, ensure};
use holdfast_local::{Gateway, web::metric};
use holdfast_softhsm_tests::Scene;

use super::{get, reference};

/// `HOLDFAST_WRITE_DOCS=1` writes the page.
pub async fn every_name_is_documented_and_every_documented_name_is_served(
    scene: &Scene,
    gateway: &Gateway,
) -> Result<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let written = fs::read_to_string(&path)?;
    let (leader, _) = scene.leader().await?;
    let replica = get(&leader.health(), "/metrics").await?;
    let signer = get(&scene.signer().health(), "/metrics").await?;
    let front = get(&scene.fronts()[0].health(), "/metrics").await?;
    let gateway = get(&gateway.health(), "/metrics").await?;
    let programs = [("Replica", &*replica), ("Signer", &*signer), ("Front", &*front), ("Gateway", &*gateway)];
    let page = reference::page(&programs, &written);
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        fs::write(&path, &page)?;
    } else {
        let difference = written.lines().zip(page.lines()).find(|(written, served)| written != served);
        ensure!(
            written == page,
            "docs/reference/metrics.md is out of date: run this test with HOLDFAST_WRITE_DOCS=1: {difference:?}"
        );
    }
    // Alert rules and dashboards use no other metrics.
    let names: BTreeSet<String> = reference::documented(&page).into_keys().collect();
    for file in [
        "alerts.yml",
        "alerts_test.yml",
        "grafana/holdfast.json",
        "grafana/holdfast-signer.json",
        "grafana/holdfast-front.json",
        "grafana/holdfast-gateway.json",
    ] {
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring").join(file))?;
        for word in text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|w| w.starts_with("holdfast_"))
        {
            let base = ["_bucket", "_count", "_sum"].iter().find_map(|end| word.strip_suffix(end)).unwrap_or(word);
            let known = names.contains(word) || names.contains(base) || word.starts_with("holdfast_public");
            ensure!(known, "{file} uses {word}, which no program serves");
        }
    }
    Ok(())
}

/// The leader's metrics match its API. A standby does not serve metrics that it cannot know.
pub async fn metrics_match_the_node(scene: &Scene) -> Result<()> {
    let (leader, _) = scene.leader().await?;
    let (text, info, balance) = (get(&leader.health(), "/metrics").await?, scene.info().await?, scene.balance().await?);
    for (name, value) in [
        ("holdfast_leading", 1),
        ("holdfast_ready", 1),
        ("holdfast_fronts", 1),
        ("holdfast_term", info.term),
        ("holdfast_block_height", info.block_height.into()),
        ("holdfast_channels", info.channel_count.into()),
        ("holdfast_chain_lag_blocks", 0),
        ("holdfast_part_up{part=\"signer\"}", 1),
        ("holdfast_part_up{part=\"postgres\"}", 1),
        ("holdfast_part_up{part=\"bitcoind\"}", 1),
        ("holdfast_balance_sat{where=\"lightning\"}", balance.lightning_sat),
        ("holdfast_liquidity_msat{direction=\"outbound\"}", balance.lightning_outbound_msat),
        ("holdfast_payments_total{direction=\"outbound\",outcome=\"succeeded\"}", 2),
        ("holdfast_payments_total{direction=\"inbound\",outcome=\"succeeded\"}", 1),
    ] {
        let line = format!("{name} {value}");
        ensure!(text.lines().any(|found| found == line), "no line `{line}` in\n{text}");
    }
    let year =
        metric(&text, "holdfast_certificate_remaining_seconds").context("no metric of the certificate's expiry")?;
    ensure!(
        (300.0..400.0).contains(&(year / 86_400.0)),
        "the certificate must be valid for about a year, is for {year} s"
    );
    ensure!(metric(&text, "holdfast_commit_seconds_count").unwrap_or(0.0) > 5.0, "no commits were timed");
    ensure!(metric(&text, "holdfast_takeover_seconds").unwrap_or(0.0) > 0.0, "no takeover");
    let answered = "holdfast_signer_call_seconds_count{call=\"sign-counterparty-commitment\"}";
    let signer = get(&scene.signer().health(), "/metrics").await?;
    ensure!(signer.lines().any(|line| line.starts_with(answered)), "the signer signed no commitment: {signer}");

    let front = get(&scene.fronts()[0].health(), "/metrics").await?;
    ensure!(metric(&front, "holdfast_front_ready") == Some(1.0), "{front}");
    ensure!(metric(&front, "holdfast_front_term") == Some(info.term as f64), "{front}");
    ensure!(metric(&front, "holdfast_front_connections") >= Some(2.0), "alice or bob is missing: {front}");
    ensure!(metric(&front, "holdfast_front_relayed_messages_total") > Some(0.0), "{front}");

    let standby = get(&scene.standby().await?.health(), "/metrics").await?;
    ensure!(metric(&standby, "holdfast_leading") == Some(0.0), "{standby}");
    ensure!(metric(&standby, "holdfast_term") == Some(info.term as f64), "{standby}");
    ensure!(metric(&standby, "holdfast_balance_sat").is_none(), "a standby knows no balance: {standby}");
    Ok(())
}
