//! Measures payments, signers and takeovers of deployments on this machine. It is not a test: it has no limits.

mod aged;
mod fronts;
mod histogram;
mod latency;
mod network;
mod payments;
mod report;
mod signers;
mod soak;
mod takeover;
mod trips;
mod usage;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use holdfast_local::Deployment;

use crate::{
    network::Network,
    report::{Machine, Report, load_average},
};

/// Measures Holdfast on this machine: payments compared with those of an ordinary node, payments with one signer and
/// with two, and the time from kill -9 of the leader to the next settled payment. With --soak, it makes
/// payments at a steady rate, measures memory and disk growth meanwhile, and then measures takeovers.
#[derive(Debug, Parser)]
struct Arguments {
    /// Measure only this part; may be repeated
    #[arg(long, value_name = "PART", value_enum)]
    only: Vec<Part>,
    /// Seconds of each run of payments
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Measure takeovers with these numbers of channels, in rising order. --soak uses the last one
    #[arg(long, value_delimiter = ',', default_values_t = [1, 100])]
    channels: Vec<usize>,
    /// Kills for each number of channels
    #[arg(long, default_value_t = 3)]
    kills: usize,
    /// The sizes for the part `aged`, in percent of a node with 1,000 channels. The others are compared with the first
    #[arg(long, value_delimiter = ',', default_values_t = [0, 10, 50, 100], value_parser = clap::value_parser!(u32).range(..=100))]
    sizes: Vec<u32>,
    /// The part `aged` takes only these steps, in this order
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = aged::Step::value_variants().to_vec())]
    steps: Vec<aged::Step>,
    /// The younger node of the step `ages` has this many spent deposits, and ten payments for each
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(10..=20_000))]
    deposits: u32,
    /// The part `aged` makes at least this many payments beside the node's background work
    #[arg(long, default_value_t = 1000)]
    payments: usize,
    /// The part `aged` watches memory under load for this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    load: u64,
    /// Limit that load to this rate
    #[arg(long, value_name = "PAYMENTS_PER_SECOND", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    load_rate: Option<u32>,
    /// Where to keep the aged nodes for the next run
    #[arg(long, default_value = "target/aged")]
    cache: PathBuf,
    /// Draw the pause against the size into this SVG file
    #[arg(long)]
    plot: Option<PathBuf>,
    /// Measure only this: a minute without payments, this many minutes with them, then takeovers
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["seconds", "only"])]
    soak: Option<u64>,
    /// Payments per second in a soak
    #[arg(long, value_name = "PAYMENTS_PER_SECOND", default_value_t = 50, requires = "soak",
          value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Write all results to this file as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// A note about this run, to keep with the results
    #[arg(long, default_value = "")]
    note: String,
    /// An empty folder for all files. The default is a temporary one
    #[arg(long)]
    folder: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Our node compared with an ordinary one
    Payments,
    /// One signer and two, on one machine and apart
    Signers,
    /// Separate fronts, with thousands of peers
    Fronts,
    /// Round trips of a payment to the signer and to Postgres
    Trips,
    /// Kills of the leader
    Takeovers,
    /// Takeovers, payments, calls and memory of a node with a year behind it. Only if you name it
    Aged,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("\nthe benchmark failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: Arguments) -> Result<()> {
    let mut report = Report::new(Machine::here(arguments.note.clone())?);
    report.machine.print();
    let measured = measure_all(&arguments, &mut report).await;
    // After an error too: the results so far are worth having.
    report.machine.load_after = load_average()?;
    if let Some(file) = &arguments.json {
        let json = serde_json::to_string_pretty(&report)?;
        std::fs::write(file, json).with_context(|| format!("writing {}", file.display()))?;
        say(&format!("all results are in {}", file.display()));
    }
    measured
}

async fn measure_all(arguments: &Arguments, report: &mut Report) -> Result<()> {
    if [Part::Payments, Part::Takeovers].into_iter().any(|part| arguments.wants(part)) {
        let mut builder = Deployment::builder().replicas(2).counterparties(&network::NAMES);
        builder = builder.in_memory(&network::IN_MEMORY).settings(network::SETTINGS).progress(say);
        if let Some(folder) = &arguments.folder {
            builder = builder.folder(folder);
        }
        let deployment = builder.start().await?;
        let measured = measure(&deployment, arguments, report).await;
        deployment.explain(measured)?;
    }
    if arguments.soak.is_none() && arguments.wants(Part::Signers) {
        report.signers = signers::measure(Duration::from_secs(arguments.seconds)).await?;
        signers::print(&report.signers);
    }
    if arguments.soak.is_none() && arguments.wants(Part::Fronts) {
        fronts::measure(&mut report.fronts).await?;
    }
    if arguments.soak.is_none() && arguments.wants(Part::Trips) {
        report.trips = trips::measure().await?;
        trips::print(&report.trips);
    }
    if arguments.only.contains(&Part::Aged) && arguments.steps.contains(&aged::Step::Ages) {
        report.ages = aged::ages::compare(arguments).await?;
    }
    if arguments.only.contains(&Part::Aged) && arguments.steps != [aged::Step::Ages] {
        for size in &arguments.sizes {
            report.aged.push(aged::measure(aged::Size(*size), arguments).await?);
        }
        aged::print(&report.aged);
        if let Some(file) = &arguments.plot {
            std::fs::write(file, aged::plot::svg(&report.aged))
                .with_context(|| format!("writing {}", file.display()))?;
        }
    }
    Ok(())
}

async fn measure(deployment: &Deployment, arguments: &Arguments, report: &mut Report) -> Result<()> {
    say("funding all nodes; opening a channel from the payer to our node and one to the ordinary node");
    let most = arguments.channels.iter().copied().max().context("a number of channels")?;
    let mut network = Network::set_up(deployment, most).await?;

    if let Some(minutes) = arguments.soak {
        let channels = *arguments.channels.last().context("a number of channels")?;
        say(&format!("opening {channels} channels, then a minute without payments and {minutes} minutes with them"));
        let options = soak::Options { minutes, per_second: arguments.rate, channels };
        report.soak = Some(soak::run(&mut network, options).await?);
        say("takeovers with these channels");
        let kills = takeover::measure(&network, channels, arguments.kills).await?;
        report::print_takeover(&kills);
        report.takeovers.push(kills);
        return Ok(());
    }

    if arguments.wants(Part::Payments) {
        say("payments through our node, and the same through the ordinary one");
        report.payments = payments::measure(&network, Duration::from_secs(arguments.seconds)).await?;
        report::print_payments(&report.payments);
    }
    for &channels in arguments.channels.iter().filter(|_| arguments.wants(Part::Takeovers)) {
        say(&format!("takeover with {channels} channels"));
        network.open_until(channels).await?;
        let kills = takeover::measure(&network, channels, arguments.kills).await?;
        report::print_takeover(&kills);
        report.takeovers.push(kills);
    }
    Ok(())
}

impl Arguments {
    fn wants(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }
}

fn say(step: &str) {
    println!("-- {step}");
}
