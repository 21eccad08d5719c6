//! An hour of steady payments: Holdfast and LND at the same time, each over one channel to the same LND.

use std::{
    env, fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use holdfast_local::{Replica, postgres::Postgres, process::Process, used::Used, wait::unanswered};
use holdfast_softhsm_tests::{add_to_configuration, rest::Rest};
use tokio::time::sleep;

use super::{
    light::{fill, lnd, pay, rest, start},
    node::{AMOUNT_MSAT, lnd_on_postgres},
};
use crate::stage::setting;

const MINUTE: Duration = Duration::from_secs(60);
const PACED_MINUTES: u32 = 2;

/// Reads how many batches the leader has committed, and how many statements Postgres has run for the node.
const COUNTS: &str = "SELECT sequence::float8, xact_commit::float8 FROM holdfast.last_batch, pg_stat_database
    WHERE datname = current_database()";

/// `HOLDFAST_RATE` is each node's payments a second. Every other one is sent. At the end, the leader restarts with
/// `HOLDFAST_INTERVAL` as its `commits.interval_ms`, and the payments go on. `HOLDFAST_LND_STORE=postgres` gives LND a
/// Postgres server of its own.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=steady`"]
async fn beside_lnd() -> Result<()> {
    let (minutes, rate) = (setting("HOLDFAST_MINUTES", 60)?, setting("HOLDFAST_RATE", 15)?);
    let interval_ms = setting("HOLDFAST_INTERVAL", 100)?;
    ensure!(interval_ms <= 200, "HOLDFAST_INTERVAL must be at most 200, is {interval_ms}");
    let (stage, gateway) = start().await?;
    let lnds_postgres = match env::var("HOLDFAST_LND_STORE").unwrap_or_default().as_str() {
        "" | "disk" => None,
        "postgres" => Some(Postgres::create_apart(&stage.folder().join("lnd-database")).await?),
        store => bail!("LND_STORE must be disk or postgres, is {store}"),
    };
    let settings = match &lnds_postgres {
        Some(postgres) => lnd_on_postgres(postgres).await?,
        None => String::new(),
    };
    let other = lnd(&stage, "lnd", &settings).await?;
    let (hub, nodes) = (rest(&*stage.peer)?, [Rest::with_role(&gateway, "spend", &[])?, rest(&*other)?]);
    for node in &nodes {
        fill(&stage, node).await?;
    }
    let (leader, postgres) = (stage.leader().await?.0, stage.postgres());
    let programs = [leader.process(), stage.signer().process(), gateway.process(), &other.daemon().process];
    let seconds = || -> Result<Vec<f64>> {
        let servers = [postgres].into_iter().chain(&lnds_postgres).map(Postgres::process);
        programs.into_iter().chain(servers).map(Used::cpu_seconds_with_children).collect()
    };
    let client = postgres.client().await?;
    let counts = async || -> Result<[f64; 2]> {
        let row = client.query_one(COUNTS, &[]).await?;
        Ok([row.get(0), row.get(1)])
    };
    println!("minute | processor ms for a payment: ours [leader, signer, gateway], Postgres', LND's, ours / LND's");
    println!("       | that of LND's Postgres, and ours / LND's with each one's Postgres");
    println!("       | commits and SQL calls for a payment");
    println!(
        "       | median and slowest ms: ours, LND's | memory MB: ours, LND's | stored MB: Postgres, guard, LND's folder"
    );
    for minute in 1..=minutes + PACED_MINUTES {
        if minute == minutes + 1 {
            println!("with an interval of {interval_ms} ms");
            set_interval(leader, interval_ms).await?;
            stage
                .until("a payment", async || pay(&nodes[0], &hub, AMOUNT_MSAT).await.map_err(unanswered), |_| true)
                .await?;
        }
        let counted = counts().await?;
        let before = seconds()?;
        let delays = try_join_all([0, 1].map(|at| one_minute(&hub, &nodes[at], rate, at as u32))).await?;
        let each = seconds()?.into_iter().zip(before).map(|(now, before)| (now - before) * 1e3 / f64::from(60 * rate));
        let each: Vec<_> = each.collect();
        let (ours, theirs) = (each[..3].iter().sum::<f64>(), each[3]);
        let their_server = each.get(5).copied().unwrap_or_default();
        let with_servers = (ours + each[4]) / (theirs + their_server);
        let counts = counts().await?;
        let counts = [0, 1].map(|at| (counts[at] - counted[at]) / f64::from(60 * rate));
        let memory = programs.map(megabytes).into_iter().collect::<Result<Vec<_>>>()?;
        let database: i64 = client.query_one("SELECT pg_database_size(current_database())", &[]).await?.get(0);
        let stored = [database.unsigned_abs(), size(stage.signer().data())?, size(&other.daemon().home.join("data"))?];
        println!(
            "{minute:6} | {ours:.1} {:.1?}, {:.1}, {theirs:.1}, {:.2} | {their_server:.1}, {with_servers:.2} \
             | {counts:.1?} | {delays:?} | {:?}, {} | {:?}",
            &each[..3],
            each[4],
            ours / theirs,
            &memory[..3],
            memory[3],
            stored.map(|bytes| bytes / 1_000_000),
        );
    }
    Ok(())
}

async fn set_interval(leader: &Replica, interval_ms: u32) -> Result<()> {
    leader.stop()?;
    add_to_configuration(leader.configuration(), &format!("commits.interval_ms = {interval_ms}"))?;
    leader.start().await
}

/// Begins each payment at its time, however slow the others are. Returns the median and the longest, in milliseconds.
async fn one_minute(hub: &Rest, node: &Rest, rate: u32, turn: u32) -> Result<[u128; 2]> {
    let (began, count) = (Instant::now(), 60 * rate);
    let payment = async |index: u32| {
        // The two nodes take turns.
        sleep((MINUTE * (2 * index + turn) / (2 * count)).saturating_sub(began.elapsed())).await;
        let (from, to) = if index.is_multiple_of(2) { (hub, node) } else { (node, hub) };
        pay(from, to, AMOUNT_MSAT).await
    };
    let outcomes = join_all((0..count).map(payment)).await.into_iter();
    // One failure must not cost the figures of a whole hour.
    let report = |error: &anyhow::Error| println!("a payment has failed: {error}");
    let mut delays: Vec<_> = outcomes.filter_map(|outcome| outcome.inspect_err(report).ok()).collect();
    ensure!(!delays.is_empty(), "no payment has succeeded for a minute");
    delays.sort();
    Ok([delays.len() / 2, delays.len() - 1].map(|at| delays[at].as_millis()))
}

fn megabytes(process: &Process) -> Result<u64> {
    Ok(Used::by(process)?.megabytes())
}

/// The bytes in a folder. A file may be replaced meanwhile.
fn size(folder: &Path) -> Result<u64> {
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size(&entry.path()),
        metadata => Ok(metadata.map_or(0, |metadata| metadata.len())),
    };
    fs::read_dir(folder)?.map(|entry| of(entry?)).sum()
}
