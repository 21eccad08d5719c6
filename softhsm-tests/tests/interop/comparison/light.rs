//! A light load: one REST client drives each node in turn, over one channel to the same LND.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use holdfast_local::{Custody, Deployment, Gateway, process::Process, used::Used, wait::unanswered};
use holdfast_softhsm_tests::{Scene, rest::Rest};
use serde_json::{Value, json};

use super::node::{AMOUNT_MSAT, database};
use crate::{
    peer::{self, Kind, Peer},
    stage::{CAPACITY_SAT, Side, Stage},
};

/// LND's fastest settings that keep its promises.
const TUNED: &str = "[Application Options]\ndebuglevel=info\nchannel-commit-interval=2ms\n\
    [db]\ndb.no-rev-log-amt-data=true\n";
/// Payments in flight, and how many each of those lanes makes in a round.
const LOADS: [(usize, usize); 2] = [(1, 20), (24, 6)];
const ROUNDS: usize = 3;

struct Node<'a> {
    name: &'static str,
    rest: Rest,
    /// Without Postgres.
    processes: Vec<&'a Process>,
}

#[derive(Default)]
struct Sums {
    each: Vec<Duration>,
    seconds: f64,
    /// Of each of the node's processes, and last of Postgres.
    cpu_seconds: Vec<f64>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=light`"]
async fn beside_lnd() -> Result<()> {
    let (stage, gateway) = start().await?;
    let on_disk = lnd(&stage, "lnd", "").await?;
    let (postgres, password) = (stage.postgres(), database(stage.postgres()).await?);
    let settings = format!(
        "db.backend=postgres\ndb.use-native-sql=true\n[postgres]\ndb.postgres.maxconnections=22\n\
         db.postgres.dsn=postgres://{}:{password}@127.0.0.1:{}/other?sslmode=disable\n",
        postgres.user(),
        postgres.port(),
    );
    let on_postgres = lnd(&stage, "lnd-sql", &settings).await.context("LND needs the build tag kvdb_postgres")?;
    let ours = vec![stage.leader().await?.0.process(), stage.signer().process(), gateway.process()];
    let nodes = [
        Node { name: "Holdfast", rest: Rest::with_role(&gateway, "spend", &[])?, processes: ours },
        Node { name: "LND on its disk", rest: rest(&*on_disk)?, processes: vec![&on_disk.daemon().process] },
        Node { name: "LND on Postgres", rest: rest(&*on_postgres)?, processes: vec![&on_postgres.daemon().process] },
    ];
    let hub = rest(&*stage.peer)?;
    for node in &nodes {
        fill(&stage, &node.rest).await?;
    }

    for load in LOADS {
        let mut sums: [[Sums; 2]; 3] = Default::default();
        // In turn, so that a slow moment of the machine hits all of them.
        for _ in 0..ROUNDS {
            for (node, [received, sent]) in nodes.iter().zip(&mut sums) {
                let processes = [&node.processes[..], &[postgres.process()]].concat();
                received.add(&hub, &node.rest, load, &processes).await?;
                sent.add(&node.rest, &hub, load, &processes).await?;
            }
        }
        println!("\n{} in flight: median ms, payments a second, processor ms for each [by process], Postgres'", load.0);
        for (node, [received, sent]) in nodes.iter().zip(sums) {
            println!("{:<16} received {}\n{:<16} sent     {}", node.name, received.line(), "", sent.line());
        }
    }
    Ok(())
}

/// Our node with a channel from the hub, and all that `holdfast init` turns on. The node key is in the signer's memory, as
/// with every backend but PKCS#11.
pub async fn start() -> Result<(Stage, Gateway)> {
    Kind::Lnd.program()?;
    let builder = Deployment::builder().receipts().custody(Custody::File).replicas(1).counterparties(&[]);
    let scene = Scene::start(builder).await?;
    let hub = Kind::Lnd.create(&scene, "hub").await?;
    hub.daemon().configure(TUNED)?;
    let stage = Stage::with(Kind::Lnd, scene, hub).await?;
    stage.open(Side::Theirs).await?;
    let gateway = stage.start_gateway("gateway", "[limits]\ncalls_per_second = 100000\n").await?;
    Ok((stage, gateway))
}

/// Moves half of the hub's channel to this node.
pub async fn fill(stage: &Stage, node: &Rest) -> Result<Duration> {
    let hub = rest(&*stage.peer)?;
    stage
        .until("half of the channel", async || pay(&hub, node, CAPACITY_SAT * 500).await.map_err(unanswered), |_| true)
        .await?;
    // The payer reports success before the payee can spend the money.
    stage.until("a payment back", async || pay(node, &hub, AMOUNT_MSAT).await.map_err(unanswered), |_| true).await
}

impl Sums {
    async fn add(&mut self, from: &Rest, to: &Rest, (lanes, each): (usize, usize), of: &[&Process]) -> Result<()> {
        let used = || of.iter().copied().map(Used::cpu_seconds_with_children).collect::<Result<Vec<_>>>();
        let lane = async |_| {
            let mut times = Vec::new();
            for _ in 0..each {
                times.push(pay(from, to, AMOUNT_MSAT).await?);
            }
            anyhow::Ok(times)
        };
        let (before, began) = (used()?, Instant::now());
        self.each.extend(try_join_all((0..lanes).map(lane)).await?.concat());
        self.seconds += began.elapsed().as_secs_f64();
        self.cpu_seconds.resize(of.len(), 0.0);
        for ((sum, now), before) in self.cpu_seconds.iter_mut().zip(used()?).zip(before) {
            *sum += now - before;
        }
        Ok(())
    }

    fn line(mut self) -> String {
        self.each.sort();
        let (count, median) = (self.each.len() as f64, self.each[self.each.len() / 2].as_secs_f64() * 1e3);
        let mut own: Vec<_> = self.cpu_seconds.iter().map(|seconds| seconds * 1e3 / count).collect();
        let postgres = own.pop().unwrap_or_default();
        format!("{median:6.1} {:6.1} {:5.1} {own:.1?} {postgres:.1}", count / self.seconds, own.iter().sum::<f64>())
    }
}

/// The time from asking for the invoice until the payer reports success.
pub async fn pay(from: &Rest, to: &Rest, amount_msat: u64) -> Result<Duration> {
    let began = Instant::now();
    let invoice = to.ok("POST /v1/invoices", json!({ "value_msat": amount_msat })).await?;
    let request =
        json!({ "payment_request": invoice["payment_request"], "timeout_seconds": 60, "no_inflight_updates": true });
    let answer: Value = from.ok("POST /v2/router/send", request).await?;
    ensure!(answer["result"]["status"] == "SUCCEEDED", "{answer}");
    Ok(began.elapsed())
}

/// An LND with a channel from the hub.
pub async fn lnd(stage: &Stage, name: &str, settings: &str) -> Result<Arc<dyn Peer>> {
    let lnd = Kind::Lnd.create(stage, name).await?;
    lnd.daemon().configure(&format!("{TUNED}{settings}"))?;
    let id = peer::start(&*lnd).await?.node_id;
    stage.peer.connect(&id, &lnd.daemon().address())?;
    stage.until("the hub to open a channel", async || stage.peer.open(&id, CAPACITY_SAT, false), |()| true).await?;
    stage.funding_of(&*lnd).await?;
    stage.mine(6).await?;
    stage.until("LND's channel", async || lnd.channels(), |all| all.iter().any(|it| it.usable)).await?;
    Ok(lnd)
}

pub fn rest(lnd: &dyn Peer) -> Result<Rest> {
    let settings = fs::read_to_string(lnd.daemon().home.join("lnd.conf"))?;
    Rest::plain(settings.lines().find_map(|line| line.strip_prefix("restlisten=")).context("LND has no REST port")?)
}
