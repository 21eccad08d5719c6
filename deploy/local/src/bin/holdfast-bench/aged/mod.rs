//! A node with a year behind it, in several sizes: its takeovers, its cost for a payment, its calls and its memory.

pub mod ages;
mod background;
mod blocks;
mod calls;
mod cost;
mod graph;
mod history;
mod memory;
pub mod plot;
mod readers;

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;
use holdfast_local::{Builder, Deployment, programs::Programs};
use serde::Serialize;

use self::{background::Beside, blocks::Miner, calls::Calls, cost::Cost};
use crate::{
    Arguments,
    network::{self, Network},
    report, say,
    takeover::{self, Takeovers},
    usage,
};

const PEERS: [&str; 10] =
    ["payer", "peer-2", "peer-3", "peer-4", "peer-5", "peer-6", "peer-7", "peer-8", "peer-9", "peer-10"];
/// Raise it when the generator changes, so that older nodes in the cache are not used.
const EDITION: u32 = 4;
/// As many as a new leader may have to replay.
const FULL_BLOCKS: u32 = 50;
/// The node watches a deposit for this many blocks.
const WATCHED_BLOCKS: u32 = 288;

/// The size of a node, in percent of the aged one. At 0 it has one channel and no past.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Size(pub u32);

impl Size {
    fn of(self, whole: u32) -> u32 {
        whole / 100 * self.0
    }

    pub fn channels(self) -> usize {
        self.of(1000).max(1) as usize
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Step {
    /// Kills of the leader
    Takeovers,
    /// Processor time for a payment
    Costs,
    /// Lists, routes and the status page
    Calls,
    /// Payments beside invoices, blocks and a withdrawal
    Background,
    /// Payments through a gateway, beside its readers
    Readers,
    /// Memory under load
    Memory,
    /// Two further nodes, of which one is ten times as old
    Ages,
}

#[derive(Debug, Serialize)]
pub struct Aged {
    pub percent: Size,
    pub database_bytes: i64,
    /// From the start of the first replica until it led.
    pub cold_start_ms: f64,
    #[serde(flatten)]
    pub steps: Results,
    pub programs: usage::Programs,
}

/// That of a step that did not run is empty.
#[derive(Debug, Default, Serialize)]
pub struct Results {
    pub takeovers: Takeovers,
    pub costs: Vec<Cost>,
    pub calls: Option<Calls>,
    pub background: Vec<Beside>,
    pub readers: Vec<readers::BesideReaders>,
    pub under_load: Vec<memory::Look>,
}

/// Generates the node unless the cache has it.
pub async fn measure(size: Size, arguments: &Arguments) -> Result<Aged> {
    let saved = std::path::absolute(&arguments.cache)?.join(format!("aged-{EDITION}-{}", size.0));
    if !Deployment::is_saved(&saved) {
        say(&format!("generating a node of {} % into {}", size.0, saved.display()));
        let deployment = builder(size).replicas(1).durable(false).start().await?;
        deployment.explain(generate(&deployment, size).await)?;
        deployment.save(&saved).await?;
    }
    say(&format!("starting the node of {} %", size.0));
    let deployment = builder(size).saved(saved).install(Programs::find()?).await?;
    let measured = start_and_measure(&deployment, size, arguments).await;
    deployment.explain(measured)
}

fn builder(size: Size) -> Builder {
    let peers = &PEERS[..size.channels().min(PEERS.len())];
    let builder = Deployment::builder().counterparties(peers).in_memory(peers).without_gossip();
    builder.settings(network::SETTINGS)
}

async fn generate(deployment: &Deployment, size: Size) -> Result<()> {
    let mut network = Network::set_up(deployment, size.channels()).await?;
    if size.0 == 0 {
        return Ok(());
    }
    say("deposits");
    let (mut miner, deposits) = (Miner::new(deployment, 5).await?, size.of(20_000));
    let recent = (2 * FULL_BLOCKS).min(deposits);
    for first in (0..deposits - recent).step_by(2000) {
        miner.mine((deposits - recent - first).min(2000), false).await?;
    }
    // Each round of new channels takes a block too.
    let rounds = (size.channels() / PEERS.len()) as u32;
    deployment.mine(WATCHED_BLOCKS.saturating_sub(rounds + FULL_BLOCKS)).await?;
    say("channels");
    network.open_until(size.channels()).await?;
    say("full blocks");
    for _ in 0..FULL_BLOCKS {
        miner.mine(recent / FULL_BLOCKS, true).await?;
    }
    say("payments");
    let channel = network.wide_channel().await?;
    deployment.replicas()[0].stop()?;
    history::add_payments(deployment, size.of(1_000_000), &channel).await
}

async fn start_and_measure(deployment: &Deployment, size: Size, arguments: &Arguments) -> Result<Aged> {
    graph::store(deployment, size.of(15_000), size.of(50_000)).await?;
    for peer in deployment.counterparties() {
        peer.sync().await?;
    }
    let began = Instant::now();
    deployment.start_holdfast().await?;
    let cold_start_ms = began.elapsed().as_secs_f64() * 1000.0;
    let network = Network::resume(deployment, size.channels()).await?;

    let mut steps = Results::default();
    for step in &arguments.steps {
        network.at_rest().await?;
        match step {
            // It has nodes of its own.
            Step::Ages => {}
            Step::Takeovers => {
                steps.takeovers = takeover::measure(&network, size.channels(), arguments.kills).await?;
                report::print_takeover(&steps.takeovers);
            }
            Step::Costs => steps.costs = cost::measure(&network, Duration::from_secs(4)).await?,
            Step::Calls => {
                let far = graph::far_node(size.of(15_000)).unwrap_or(network.payer().node_id());
                steps.calls = Some(calls::measure(&network, far).await?);
            }
            Step::Background => steps.background = background::measure(&network, arguments.payments).await?,
            Step::Readers => steps.readers = readers::measure(&network).await?,
            Step::Memory => {
                steps.under_load =
                    memory::measure(&network, Duration::from_secs(arguments.load), arguments.load_rate).await?
            }
        }
    }
    let programs = usage::Programs::look(deployment).await?;
    let client = deployment.postgres().client().await?;
    let database_bytes: i64 = client.query_one("SELECT pg_database_size(current_database())", &[]).await?.get(0);
    println!("cold start: {cold_start_ms:.0} ms; database: {} MB", database_bytes / 1_000_000);
    for (name, used) in [("leader", programs.leader), ("standby", programs.standby), ("signer", programs.signer)] {
        println!("{name}: {} MB, at most {} MB", used.megabytes(), used.peak_bytes / 1_000_000);
    }
    Ok(Aged { percent: size, database_bytes, cold_start_ms, steps, programs })
}

/// Compares each size with the first.
pub fn print(all: &[Aged]) {
    let [first, _, ..] = all else { return };
    println!("\nchannels   pause ms    ratio   leader's CPU for a payment, as a ratio: {}", cost::ORDER);
    for aged in all {
        let (pause, base) = (aged.steps.takeovers.median_settled_ms, first.steps.takeovers.median_settled_ms);
        let ratio = |(cost, base): (&Cost, &Cost)| format!("{:>7.2}", cost.leader_ms / base.leader_ms);
        let ratios: String = aged.steps.costs.iter().zip(&first.steps.costs).map(ratio).collect();
        println!("{:>8} {pause:>10.0} {:>8.1} {ratios}", aged.percent.channels(), pause / base);
    }
}
