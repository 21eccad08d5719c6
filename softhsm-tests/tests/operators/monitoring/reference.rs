//! Writes docs/reference/metrics.md from what the programs serve.
//!
//! A healthy deployment does not show everything: some metrics appear only after their first event, and one without a value
//! shows no labels. In those two cases, the page keeps what it has.

use std::collections::BTreeMap;

/// Metrics that are served only after their first event, which a healthy deployment never has.
const WHEN_IT_HAPPENS: [&str; 6] = [
    "holdfast_signer_client_repeats_total",
    "holdfast_signer_client_refusals_total",
    "holdfast_signer_deadline_blocks",
    "holdfast_forwards_refused_total",
    "holdfast_htlc_slots_used",
    "holdfast_quarantined",
];

const HEAD: &str = "\
# Metrics

Each program serves `/metrics` on its health listener, under the host names in `[health] names`. Unknown values are absent, never 0.
Most metrics with labels appear only when they first have a value. Only the leader has figures about channels and money. They freeze
while it waits for the signer, and `holdfast_snapshot_age_seconds` grows.

Metrics with `sat` or `msat` in their name [need a health token](../how-to/monitor.md#log-in-from-another-machine), \
unless the listener is on loopback. So do
`holdfast_htlcs` and `holdfast_forwards_total`. The ledger's two differences and the fee rate of claims do not. All other metrics are open, among them
the numbers of channels and of finished payments, and the share of each limit that is in use. Alerts read those.

A health listener serves 16 connections at a time, and closes the oldest for a new one. Each carries one request, within 30 seconds.

*Generated from the programs' help texts. Edit those, not this page.*
";

/// No program of ours serves this metric: `holdfast-export.service` writes it into a file.
const MONITOR: &str = "\
# HELP holdfast_export_timestamp_seconds When it last saved the static channel backup
# TYPE holdfast_export_timestamp_seconds gauge
";

/// One row of the page.
pub struct Metric {
    /// The labels' names in braces, or nothing. This is `None` if no value has shown them.
    labels: Option<String>,
    kind: String,
    help: String,
}

/// Returns the page for these programs, each with its heading and its answer to `/metrics`. `old` is the page so far.
pub fn page(programs: &[(&str, &str)], old: &str) -> String {
    let mut page = HEAD.to_owned();
    for (program, text) in programs.iter().copied().chain([("Monitor", MONITOR)]) {
        let mut metrics = served(text);
        let section = old.split("\n## ").find(|section| section.lines().next() == Some(program));
        for (name, documented) in documented(section.unwrap_or_default()) {
            if let Some(metric) = metrics.get_mut(&name) {
                metric.labels = metric.labels.take().or(documented.labels);
            } else if WHEN_IT_HAPPENS.contains(&name.as_str()) {
                metrics.insert(name, documented);
            }
        }
        page += &format!("\n## {program}\n\n| name | type | meaning |\n|---|---|---|\n");
        for (name, Metric { labels, kind, help }) in metrics {
            page += &format!("| `{name}{}` | {kind} | {help} |\n", labels.unwrap_or_default());
        }
    }
    page
}

/// Returns the rows of a page, by the metrics' names.
pub fn documented(page: &str) -> BTreeMap<String, Metric> {
    let row = |line: &str| {
        let (metric, rest) = line.strip_prefix("| `")?.strip_suffix(" |")?.split_once("` | ")?;
        let (kind, help) = rest.split_once(" | ")?;
        let (name, labels) = metric.split_at(metric.find('{').unwrap_or(metric.len()));
        Some((name.to_owned(), Metric { labels: Some(labels.into()), kind: kind.into(), help: help.into() }))
    };
    page.lines().filter_map(row).collect()
}

/// Parses OpenMetrics text, and names the metrics as Prometheus stores them.
fn served(text: &str) -> BTreeMap<String, Metric> {
    let family = |text: &str| {
        let (name, help) = text.lines().next()?.split_once(' ')?;
        let kind = text.lines().find_map(|line| line.strip_prefix("# TYPE "))?.rsplit(' ').next()?;
        let (name, kind) = match kind {
            "counter" => (format!("{name}_total"), kind),
            "info" => (format!("{name}_info"), "gauge"),
            _ => (name.to_owned(), kind),
        };
        let labels = text.lines().skip(1).find(|line| !line.starts_with('#')).map(labels);
        Some((name, Metric { labels, kind: kind.into(), help: help.trim_end_matches('.').into() }))
    };
    text.split("# HELP ").filter_map(family).collect()
}

/// Returns `{a,b}` for the line `name{a="1",b="2"} 3`.
fn labels(sample: &str) -> String {
    let pairs = sample.split_once('{').map_or("", |(_, pairs)| pairs).split("\",");
    let names: Vec<_> = pairs.filter_map(|pair| Some(pair.split_once("=\"")?.0)).collect();
    if names.is_empty() { String::new() } else { format!("{{{}}}", names.join(",")) }
}
