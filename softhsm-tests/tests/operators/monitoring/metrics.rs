//! The metrics that the programs serve are those in docs/reference/metrics.md, and have the right values.

use std::{collections::BTreeSet, fs, path::Path};

use anyhow::{Context, Result, ensure};
use holdfast_local::{Gateway, web::metric};
use holdfast_softhsm_tests::Scene;

use super::get;

/// Metrics that are served only after their first event, which a healthy deployment never has.
const WHEN_IT_HAPPENS: [&str; 6] = [
    "holdfast_signer_client_repeats_total",
    "holdfast_signer_client_refusals_total",
    "holdfast_signer_deadline_blocks",
    "holdfast_forwards_refused_total",
    "holdfast_htlc_slots_used",
    "holdfast_quarantined",
];

pub async fn every_name_is_documented_and_every_documented_name_is_served(
    scene: &Scene,
    gateway: &Gateway,
) -> Result<()> {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md"))?;
    let (replica, rest) = page.split_once("\n## Signer\n").context("no part for the signer")?;
    let (signer, front) = rest.split_once("\n## Front\n").context("no part for the front")?;
    let (front, of_gateway) = front.split_once("\n## Gateway\n").context("no part for the gateway")?;
    let (of_gateway, _) = of_gateway.split_once("\n## Monitor\n").context("no part for the monitor")?;
    let (leader, _) = scene.leader().await?;
    for (documented, served) in [
        (documented(replica), served(&get(&leader.health(), "/metrics").await?)),
        (documented(signer), served(&get(&scene.signer().health(), "/metrics").await?)),
        (documented(front), served(&get(&scene.fronts()[0].health(), "/metrics").await?)),
        (documented(of_gateway), served(&get(&gateway.health(), "/metrics").await?)),
    ] {
        let undocumented: Vec<_> = served.difference(&documented).collect();
        ensure!(undocumented.is_empty(), "served, and not in docs/reference/metrics.md: {undocumented:?}");
        let gone: Vec<_> =
            documented.difference(&served).filter(|(name, _)| !WHEN_IT_HAPPENS.contains(&&**name)).collect();
        ensure!(gone.is_empty(), "in docs/reference/metrics.md, and not served: {gone:?}");
    }
    // Alert rules and dashboards use no other metrics.
    let names: BTreeSet<String> = documented(&page).into_iter().map(|(name, _)| name).collect();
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
        ("holdfast_payments_total{direction=\"outbound\",outcome=\"succeeded\"}", 1),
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

/// Names and types from the first two columns of the page's tables.
fn documented(page: &str) -> BTreeSet<(String, String)> {
    page.lines()
        .filter_map(|line| {
            let mut cells = line.strip_prefix("| `")?.split('|');
            let name = cells.next()?.trim().trim_end_matches('`').split('{').next()?.to_owned();
            Some((name, cells.next()?.trim().to_owned()))
        })
        .collect()
}

/// Names and types from OpenMetrics text, which has them even for metrics without a value.
fn served(text: &str) -> BTreeSet<(String, String)> {
    text.lines()
        .filter_map(|line| line.strip_prefix("# TYPE "))
        .filter_map(|line| line.split_once(' '))
        .map(|(name, kind)| match kind {
            "counter" => (format!("{name}_total"), kind.to_owned()),
            "info" => (format!("{name}_info"), "gauge".to_owned()),
            _ => (name.to_owned(), kind.to_owned()),
        })
        .collect()
}
