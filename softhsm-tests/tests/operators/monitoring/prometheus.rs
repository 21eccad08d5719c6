//! Runs the dashboards' queries and the alert rules in Prometheus (Debian's package `prometheus`).

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use holdfast_local::{
    Gateway, Probe,
    ports::Port,
    process::{Launch, Process},
    web,
};
use holdfast_softhsm_tests::Scene;

/// Panels that stay empty while a deployment is healthy.
const EMPTY_PANELS: [&str; 4] = ["Refusals by rule", "Alerts", "Blocks to claim money", "Failing calls per second"];
/// Metrics that a healthy deployment does not have.
const ALARMS: [&str; 2] = ["holdfast_quarantined", "holdfast_signer_deadline_blocks"];
/// A systemd unit writes this one, so `make package-test` checks it.
const EXPORT: &str = "holdfast_export_timestamp_seconds";
const RATE_INTERVAL: &str = "15s";
const DATA: Duration = Duration::from_secs(60);

/// A Prometheus that scrapes the deployment every second, with the rules from `deploy/monitoring`.
pub struct Prometheus {
    _process: Process,
    url: String,
    _port: Port,
}

impl Prometheus {
    pub async fn start(scene: &Scene, gateway: &Gateway) -> Result<Self> {
        let port = Port::lease()?;
        let home = scene.folder().join("prometheus");
        fs::create_dir_all(&home)?;
        let replicas: Vec<_> = scene.replicas().iter().map(|replica| replica.health()).collect();
        let fronts: Vec<_> = scene.fronts().iter().map(|front| front.health()).collect();
        // JSON is YAML.
        let configuration = serde_json::json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": [monitoring().join("alerts.yml")],
            "scrape_configs": [
                { "job_name": "holdfast", "static_configs": [{ "targets": replicas }] },
                { "job_name": "holdfast-signer", "static_configs": [{ "targets": [scene.signer().health()] }] },
                { "job_name": "holdfast-front", "static_configs": [{ "targets": fronts }] },
                { "job_name": "holdfast-gateway", "static_configs": [{ "targets": [gateway.health()] }] },
                { "job_name": "prometheus", "static_configs": [{ "targets": [port.address().to_string()] }] },
            ],
        });
        let file = home.join("prometheus.yml");
        fs::write(&file, configuration.to_string())?;
        let arguments = [
            format!("--config.file={}", file.display()),
            format!("--storage.tsdb.path={}", home.join("data").display()),
            format!("--web.listen-address={}", port.address()),
        ];
        let process = Process::new("prometheus", Launch::new("prometheus", arguments), scene.logs());
        process.start()?;
        let is_ready = async || {
            let status = web::get(&port.address().to_string(), "/-/ready").await?.status;
            Ok(Probe::when(status == 200, (), || status.to_string()))
        };
        process.ready(DATA, is_ready).await?;
        Ok(Self { _process: process, url: format!("http://{}", port.address()), _port: port })
    }

    /// Checks that all panels and alert rules have data, that no rule fails, and that no alert fires.
    pub async fn has_data_for_everything(&self, scene: &Scene) -> Result<()> {
        for file in ["holdfast.json", "holdfast-signer.json", "holdfast-front.json", "holdfast-gateway.json"] {
            for panel in panels(file)? {
                let title = panel["title"].as_str().context("a panel without a title")?;
                let text = panel["description"].as_str().is_some_and(|text| !text.is_empty());
                ensure!(text || panel["type"] == "row", "{file}, {title}: no description");
                for target in panel["targets"].as_array().into_iter().flatten() {
                    let query = target["expr"].as_str().context("a target without a query")?;
                    let query = query.replace("$__rate_interval", RATE_INTERVAL);
                    if !EMPTY_PANELS.contains(&title) {
                        self.answers(scene, &format!("{file}, {title}: {query}"), &query).await?;
                    }
                }
            }
        }
        let names = series(&fs::read_to_string(monitoring().join("alerts.yml"))?);
        for name in names.into_iter().filter(|name| !ALARMS.contains(&name.as_str()) && name != EXPORT) {
            self.answers(scene, &format!("alerts.yml: {name}"), &name).await?;
        }
        let evaluated = "sum(prometheus_rule_group_rules) > 10 and min(prometheus_rule_group_iterations_total) > 2";
        self.answers(scene, "the rules to be evaluated", evaluated).await?;
        let failed = self.query("prometheus_rule_evaluation_failures_total > 0").await?;
        ensure!(failed.is_empty(), "rules that cannot be evaluated:\n{failed}");
        let firing = self.query("ALERTS{alertstate=\"firing\"}").await?;
        ensure!(firing.is_empty(), "alerts fire although the deployment is healthy:\n{firing}");
        Ok(())
    }

    /// The first query of a panel.
    pub fn query_of(&self, file: &str, title: &str) -> Result<String> {
        let panel = panels(file)?.into_iter().find(|panel| panel["title"] == title).context("no such panel")?;
        let query = panel["targets"][0]["expr"].as_str().context("a panel without a query")?;
        Ok(query.replace("$__rate_interval", RATE_INTERVAL))
    }

    pub async fn answers(&self, scene: &Scene, what: &str, query: &str) -> Result<()> {
        let data = async || {
            let answer = self.query(query).await?;
            Ok(Probe::when(!answer.is_empty(), (), || "no data".into()))
        };
        scene.wait_for(what, DATA, data).await
    }

    /// The output of `promtool`: one line for each series.
    async fn query(&self, query: &str) -> Result<String> {
        let output = tokio::process::Command::new("promtool").args(["query", "instant", &self.url, query]).output();
        let output = output.await?;
        ensure!(output.status.success(), "{query}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }
}

fn panels(file: &str) -> Result<Vec<serde_json::Value>> {
    let dashboard = fs::read_to_string(monitoring().join("grafana").join(file))?;
    let dashboard: serde_json::Value = serde_json::from_str(&dashboard)?;
    Ok(dashboard["panels"].as_array().context("no panels")?.clone())
}

fn monitoring() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring")
}

/// All our metrics that a file of rules mentions, also in its texts.
fn series(rules: &str) -> BTreeSet<String> {
    let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("holdfast_") && *word != "holdfast_public").map(str::to_owned).collect()
}
