//! The results, as text and as JSON.

use std::{collections::BTreeSet, fs, thread};

use anyhow::{Context, Result};
use holdfast_local::programs::Programs;
use serde::Serialize;

use crate::{
    aged::{Aged, ages::Age},
    fronts::Figures,
    payments::{Comparison, Rate},
    signers::Setup,
    soak::Soak,
    takeover::Takeovers,
    trips::Trips,
};

#[derive(Debug, Serialize)]
pub struct Report {
    pub machine: Machine,
    pub payments: Vec<Comparison>,
    pub signers: Vec<Setup>,
    pub fronts: Figures,
    pub trips: Vec<Trips>,
    pub takeovers: Vec<Takeovers>,
    pub aged: Vec<Aged>,
    pub ages: Vec<Age>,
    pub soak: Option<Soak>,
}

/// Where the results come from.
#[derive(Debug, Serialize)]
pub struct Machine {
    pub profile: String,
    pub cpus: usize,
    /// The kernel's load averages over 1, 5 and 15 minutes. More than the number of CPUs means that the machine was
    /// busy.
    pub load_before: String,
    pub load_after: String,
    pub note: String,
}

impl Report {
    pub fn new(machine: Machine) -> Self {
        Self {
            machine,
            payments: Vec::new(),
            signers: Vec::new(),
            fronts: Figures::default(),
            trips: Vec::new(),
            takeovers: Vec::new(),
            aged: Vec::new(),
            ages: Vec::new(),
            soak: None,
        }
    }
}

impl Machine {
    pub fn here(note: String) -> Result<Self> {
        let node = Programs::find()?.node;
        let folder = node.parent().and_then(|folder| folder.file_name()).context("the program's folder")?;
        let checks = if cfg!(debug_assertions) { "with debug assertions" } else { "without debug assertions" };
        let load = load_average()?;
        Ok(Self {
            profile: format!("{} ({checks})", folder.to_string_lossy()),
            cpus: thread::available_parallelism()?.get(),
            load_before: load.clone(),
            load_after: load,
            note,
        })
    }

    pub fn print(&self) {
        println!("profile {}, {} CPUs, load average {}", self.profile, self.cpus, self.load_before);
        if !self.note.is_empty() {
            println!("{}", self.note);
        }
        println!("all programs run on this machine: replicas, Postgres, the signer and the peers");
    }
}

pub fn load_average() -> Result<String> {
    let load = fs::read_to_string("/proc/loadavg").context("the load average")?;
    Ok(load.split(' ').take(3).collect::<Vec<_>>().join(" "))
}

pub fn print_payments(figures: &[Comparison]) {
    println!(
        "
Keysend payments of 2 000 sat over one channel. 'ours' is a replica with durable Postgres, and a signer with SoftHSM
over mutual TLS. 'ordinary' is an ldk-node with its keys in the same process and its state in SQLite. The payer is an
ldk-node with its state in memory. Latency is the client's, from the call until the payment has settled.
"
    );
    println!("direction  parallel  node        payments     /s      p50 ms      p99 ms");
    for figure in figures {
        let direction = figure.direction.name();
        for (node, rate) in [("ours", figure.ours), ("ordinary", figure.ordinary)] {
            let Rate { payments, per_second, p50_ms, p99_ms } = rate;
            println!(
                "{direction:<9}  {:>8}  {node:<9} {payments:>10} {per_second:>6.1} {p50_ms:>11.1} {p99_ms:>11.1}",
                figure.parallel
            );
        }
        let (rate, p99) = (figure.rate_ratio, figure.p99_ratio);
        println!("{:21}ours: {rate:.2} times the ordinary node's payments per second, {p99:.2} times its p99", "");
    }
    println!("\nSigner calls per payment, from the replica's metrics; p50 and p99 are estimates\n");
    println!("direction  parallel  call                                      /payment   mean ms    p50 ms    p99 ms");
    for figure in figures {
        let calls = &figure.signer_calls;
        for call in calls.by_call.iter().chain([&calls.all]) {
            println!(
                "{:<9}  {:>8}  {:<40} {:>9.2} {:>9.2} {:>9.2} {:>9.2}",
                figure.direction.name(),
                figure.parallel,
                call.call,
                call.per_payment,
                call.mean_ms,
                call.p50_ms,
                call.p99_ms
            );
        }
    }
    println!();
}

pub fn print_takeover(takeovers: &Takeovers) {
    let Takeovers { channels, median_settled_ms, kills } = takeovers;
    println!("\nkill -9 of the leader with {channels} channels; milliseconds from the kill, then of each phase\n");
    let row = |what: &str, values: Vec<f64>| {
        let values: String = values.iter().map(|value| format!("{value:>10.1}")).collect();
        println!("{what:<44}{values}");
    };
    row("Postgres has the next leader's term", kills.iter().map(|kill| kill.term_raised_ms).collect());
    row("the payer can use a channel", kills.iter().map(|kill| kill.first_channel_ms).collect());
    row("a payment that began after the kill settled", kills.iter().map(|kill| kill.settled_ms).collect());
    row("both sides can use all channels", kills.iter().map(|kill| kill.all_channels_ms).collect());
    for (part, name) in ["the next leader", "the signer", "the peers"].into_iter().enumerate() {
        row(&format!("  CPU of {name}"), kills.iter().map(|kill| kill.cpu_ms[part]).collect());
    }
    let phases: BTreeSet<&String> = kills.iter().flat_map(|kill| kill.phases_us.keys()).collect();
    for phase in phases {
        let took = |micros: Option<&u64>| micros.map_or(0.0, |&micros| micros as f64 / 1000.0);
        row(&format!("  phase {phase}"), kills.iter().map(|kill| took(kill.phases_us.get(phase))).collect());
    }
    row("  all phases", kills.iter().map(|kill| kill.phases_us.values().sum::<u64>() as f64 / 1000.0).collect());
    println!("median, kill to settled: {median_settled_ms:.0} ms\n");
}
