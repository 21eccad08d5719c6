//! An hour of steady payments through all nodes at the same time.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use futures::future::{join_all, try_join_all};
use holdfast_softhsm_tests::add_to_configuration;
use serde_json::json;
use tokio::time::sleep;

use super::{
    contest::{Contest, Node, pay, successes, until_paid},
    node::AMOUNT_MSAT,
    sums::Sums,
};
use crate::stage::{Stage, setting};

const MINUTE: Duration = Duration::from_secs(60);
const PACED_MINUTES: u32 = 2;

/// Reads how many batches the leader has committed, how many statements Postgres has run for the node, and its bytes.
const COUNTS: &str = "SELECT sequence::float8, xact_commit::float8, pg_database_size(datname)::float8
    FROM holdfast.last_batch, pg_stat_database WHERE datname = current_database()";

/// `HOLDFAST_RATE` is each node's payments a second. Every other one is sent. At the end, the leader restarts with
/// `HOLDFAST_INTERVAL` as its `commits.interval_ms`, and the payments go on.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=steady`"]
async fn beside_lnd() -> Result<()> {
    let (minutes, rate) = (setting("HOLDFAST_MINUTES", 60)?, setting("HOLDFAST_RATE", 10)?);
    let interval_ms = setting("HOLDFAST_INTERVAL", 100)?;
    ensure!(interval_ms <= 200, "HOLDFAST_INTERVAL must be at most 200, is {interval_ms}");
    let contest = Contest::start().await?;
    let (nodes, ours) = (contest.nodes().await?, &contest.builds[0]);
    let client = ours.stage.postgres().client().await?;
    let counts = async || -> Result<[f64; 3]> {
        let row = client.query_one(COUNTS, &[]).await?;
        Ok([0, 1, 2].map(|at| row.get(at)))
    };
    println!("Each ratio is to {}.\nminute | {} | slowest | memory MB", nodes[0].name, Sums::OF_NODE);
    for minute in 1..=minutes + PACED_MINUTES {
        if minute == minutes + 1 {
            println!("{} with an interval of {interval_ms} ms", ours.name);
            set_interval(&ours.stage, interval_ms).await?;
            for node in &nodes {
                until_paid("a payment", &node.rest, &node.hub, AMOUNT_MSAT, &json!({})).await?;
            }
        }
        let (before, mut sums) = (counts().await?, vec![Sums::default(); nodes.len()]);
        let minutes = (0..).zip(nodes.iter().zip(&mut sums)).map(|(turn, (node, sums))| {
            // The nodes take turns.
            let offset = Duration::from_secs(turn).div_f64(f64::from(rate) * nodes.len() as f64);
            sums.add(&node.measured, one_minute(node, rate, offset))
        });
        try_join_all(minutes).await?;
        for (node, of) in nodes.iter().zip(&sums) {
            let (line, memory) = (of.of_node(&sums[0]), node.measured.megabytes()?);
            println!("{minute:3} {:<16} {line} | {:.0?} | {memory:?}", node.name, of.slowest());
        }
        let after = counts().await?;
        let [commits, calls] = [0, 1].map(|at| (after[at] - before[at]) / f64::from(60 * rate));
        let (database, guard) = (after[2] / 1e6, size(ours.stage.signer().data())? / 1_000_000);
        println!(
            "    {commits:.1} commits and {calls:.1} SQL calls for each; database {database:.0} MB, guard {guard} MB"
        );
    }
    Ok(())
}

async fn set_interval(stage: &Stage, interval_ms: u32) -> Result<()> {
    let (leader, _) = stage.leader().await?;
    leader.stop()?;
    add_to_configuration(leader.configuration(), &format!("commits.interval_ms = {interval_ms}"))?;
    leader.start().await
}

/// Begins each payment at its time, however slow the others are. Returns how long each has taken.
async fn one_minute(node: &Node<'_>, rate: u32, offset: Duration) -> Result<Vec<Duration>> {
    let (began, count) = (Instant::now(), 60 * rate);
    let payment = async |index: u32| {
        sleep((offset + MINUTE * index / count).saturating_sub(began.elapsed())).await;
        let (from, to) = if index.is_multiple_of(2) { (&node.hub, &node.rest) } else { (&node.rest, &node.hub) };
        pay(from, to, AMOUNT_MSAT).await
    };
    successes(node.name, join_all((0..count).map(payment)).await)
}

/// The bytes in a folder. A file may be replaced meanwhile.
fn size(folder: &Path) -> Result<u64> {
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size(&entry.path()),
        metadata => Ok(metadata.map_or(0, |metadata| metadata.len())),
    };
    fs::read_dir(folder)?.map(|entry| of(entry?)).sum()
}
