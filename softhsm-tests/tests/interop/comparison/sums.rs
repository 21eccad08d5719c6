//! Adds up the time and the processor time of several rounds of payments. It counts the hub, the client and idle cores too,
//! because they show whether the node is the limit.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use holdfast_local::{process::Process, used::Used};
use tokio::time::sleep;

/// Its place in [`Measured::seconds`].
const POSTGRES: usize = 3;

/// The processes that take part in a node's payments.
pub struct Measured<'a> {
    pub programs: Vec<&'a Process>,
    pub postgres: Vec<&'a Process>,
    pub hub: Option<&'a Process>,
}

#[derive(Clone, Default)]
pub struct Sums {
    each: Vec<Duration>,
    seconds: f64,
    /// In the order of [`Measured::seconds`].
    cpu_seconds: Vec<f64>,
}

impl Measured<'_> {
    /// Processor seconds so far: of the hub, this client, idle cores, Postgres, and each program.
    fn seconds(&self) -> Result<Vec<f64>> {
        let hub = self.hub.map_or(Ok(0.0), Used::cpu_seconds_with_children);
        let others = [hub, Used::by_peers().map(|it| it.cpu_seconds), idle_seconds()];
        let postgres: Result<f64> = self.postgres.iter().copied().map(Used::cpu_seconds_with_children).sum();
        let programs = self.programs.iter().copied().map(Used::cpu_seconds_with_children);
        others.into_iter().chain([postgres]).chain(programs).collect()
    }

    /// Waits for `period`, and returns the processor ms a second meanwhile: of each program, and of Postgres.
    pub async fn ms_a_second(&self, period: Duration) -> Result<(Vec<f64>, f64)> {
        let (before, began) = (self.seconds()?, Instant::now());
        sleep(period).await;
        let (after, seconds) = (self.seconds()?, began.elapsed().as_secs_f64());
        let ms: Vec<f64> = after.iter().zip(before).map(|(after, before)| (after - before) * 1e3 / seconds).collect();
        Ok((ms[POSTGRES + 1..].to_vec(), ms[POSTGRES]))
    }

    /// The memory of each program.
    pub fn megabytes(&self) -> Result<Vec<u64>> {
        self.programs.iter().map(|program| Ok(Used::by(program)?.megabytes())).collect()
    }
}

impl Sums {
    pub const OF_NODE: &str = "median ms, payments a second | processor ms for each = [programs] + Postgres";
    pub const OF_OTHERS: &str = "those of the hub, of the client, and of idle cores";

    pub async fn add(&mut self, of: &Measured<'_>, round: impl Future<Output = Result<Vec<Duration>>>) -> Result<()> {
        let (before, began) = (of.seconds()?, Instant::now());
        self.each.extend(round.await?);
        self.seconds += began.elapsed().as_secs_f64();
        self.each.sort();
        self.cpu_seconds.resize(before.len(), 0.0);
        for ((sum, now), before) in self.cpu_seconds.iter_mut().zip(of.seconds()?).zip(before) {
            *sum += now - before;
        }
        Ok(())
    }

    /// With the ratios to the figures of `base`.
    pub fn of_node(&self, base: &Self) -> String {
        let with_ratio = |of: fn(&Self) -> f64| format!("{:6.1} ({:.2})", of(self), of(self) / of(base));
        let median = with_ratio(|sums| sums.each[sums.each.len() / 2].as_secs_f64() * 1e3);
        let rate = with_ratio(Self::rate);
        let (all, ms) = (with_ratio(Self::node_ms), self.cpu_ms());
        format!("{median}, {rate} | {all} = {:.2?} + {:.2}", &ms[POSTGRES + 1..], ms[POSTGRES])
    }

    /// Means nothing if other nodes have paid at the same time.
    pub fn of_others(&self) -> String {
        format!("{:.1?}", &self.cpu_ms()[..POSTGRES])
    }

    /// Like [`Self::of_others`], for nodes without a hub.
    pub fn of_client_and_idle(&self) -> String {
        format!("{:.1?}", &self.cpu_ms()[1..POSTGRES])
    }

    /// Payments a second.
    pub fn rate(&self) -> f64 {
        self.each.len() as f64 / self.seconds
    }

    /// The processor time of the programs and Postgres for each payment.
    pub fn node_ms(&self) -> f64 {
        self.cpu_ms()[POSTGRES..].iter().sum()
    }

    pub fn slowest(&self) -> Duration {
        self.each.last().copied().unwrap_or_default()
    }

    fn cpu_ms(&self) -> Vec<f64> {
        self.cpu_seconds.iter().map(|seconds| seconds * 1e3 / self.each.len() as f64).collect()
    }
}

pub fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[(figures.len() - 1) / 2].midpoint(figures[figures.len() / 2])
}

/// Of all cores together, including their waits for the disk. The kernel counts hundredths.
fn idle_seconds() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat")?;
    let ticks = stat.split_whitespace().skip(4).take(2).map(|ticks| ticks.parse::<f64>().ok());
    Ok(ticks.sum::<Option<f64>>().context("cannot parse /proc/stat")? / 100.0)
}
