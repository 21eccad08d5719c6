//! Payments with one signer and with two, on one machine and with network latency between the parts. With two, also how
//! long payments pause when one of them is killed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use holdfast_local::{Builder, Custody, Deployment};
use serde::Serialize;
use tokio::time::sleep;

use crate::{
    network::{self, Network},
    payments::{Direction, Lane, Rate},
    say,
};

/// Roughly the round-trip time between two availability zones.
const DISTANCE: Duration = Duration::from_millis(1);
const PARALLEL: [usize; 2] = [1, 8];
/// How long payments flow before each kill, and afterwards.
const AROUND: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, Debug, Serialize)]
pub enum Guard {
    #[serde(rename = "one signer, embedded guard")]
    Embedded,
    #[serde(rename = "two signers, Postgres")]
    Postgres,
    #[serde(rename = "two signers, Postgres with a synchronous standby")]
    Standby,
}

#[derive(Debug, Serialize)]
pub struct Setup {
    pub guard: Guard,
    pub round_trip_ms: f64,
    pub payments: Vec<Payments>,
    pub pauses: Vec<Pause>,
}

/// The longest times without a settled payment, in milliseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Pause {
    pub parallel: usize,
    /// Before a signer was killed, in the same run.
    pub usual_ms: f64,
    /// Until the first payment that began after the kill had settled.
    pub after_kill_ms: f64,
}

#[derive(Debug, Serialize)]
pub struct Payments {
    pub direction: Direction,
    pub parallel: usize,
    pub rate: Rate,
}

impl Guard {
    pub fn name(self) -> &'static str {
        match self {
            Self::Embedded => "one signer, embedded",
            Self::Postgres => "two signers, Postgres",
            Self::Standby => "two, with a standby",
        }
    }

    fn builder(self) -> Builder {
        // The same custody for all, because a token would slow down each key agreement.
        let builder = Deployment::builder().replicas(1).custody(Custody::File);
        match self {
            Self::Embedded => builder,
            Self::Postgres => builder.signers(2),
            Self::Standby => builder.signers(2).guard_standby(),
        }
    }
}

pub async fn measure(time: Duration) -> Result<Vec<Setup>> {
    let mut setups = Vec::new();
    for distance in [None, Some(DISTANCE)] {
        for guard in [Guard::Embedded, Guard::Postgres, Guard::Standby] {
            let round_trip = distance.unwrap_or_default();
            say(&format!("{}, {round_trip:?} between the parts", guard.name()));
            let builder = guard.builder().counterparties(&network::PAYER).in_memory(&network::PAYER);
            let builder = builder.settings(network::SETTINGS);
            let deployment = match distance {
                Some(distance) => builder.distance(distance).start().await?,
                None => builder.start().await?,
            };
            let measured = setup(&deployment, guard, round_trip, time).await;
            setups.push(deployment.explain(measured)?);
        }
    }
    Ok(setups)
}

async fn setup(deployment: &Deployment, guard: Guard, round_trip: Duration, time: Duration) -> Result<Setup> {
    let network = Network::set_up(deployment, 1).await?;
    let mut payments = Vec::new();
    for direction in [Direction::Received, Direction::Sent] {
        for parallel in PARALLEL {
            let rate = Lane::ours(&network, direction).run(parallel, time).await?.0;
            payments.push(Payments { direction, parallel, rate });
        }
    }
    let mut pauses = Vec::new();
    if deployment.signers().len() > 1 {
        for parallel in PARALLEL {
            pauses.push(pause(&network, parallel).await?);
        }
    }
    Ok(Setup { guard, round_trip_ms: round_trip.as_secs_f64() * 1000.0, payments, pauses })
}

/// Kills the signer that the leader uses while payments flow.
async fn pause(network: &Network<'_>, parallel: usize) -> Result<Pause> {
    let lane = Lane::ours(network, Direction::Received);
    let kill = async {
        let signer = network.deployment.busy_signer().await?;
        sleep(AROUND).await;
        let killed = Instant::now();
        signer.kill()?;
        anyhow::Ok((signer, killed))
    };
    // `busy_signer` takes a moment, too.
    let end = Instant::now() + 3 * AROUND;
    let (payments, (signer, killed)) = tokio::try_join!(lane.pay_until(parallel, end), kill)?;
    signer.start().await?;
    let later = payments.iter().filter(|(began, _)| *began > killed).map(|(_, ended)| *ended);
    let recovered = later.min().context("no payment began after the kill")?;
    let mut ends: Vec<Instant> =
        payments.into_iter().map(|(_, ended)| ended).filter(|ended| *ended <= recovered).collect();
    ends.sort();
    let longest = |after_kill: bool| {
        let pauses = ends.windows(2).filter(|pair| (pair[1] > killed) == after_kill).map(|pair| pair[1] - pair[0]);
        pauses.max().map(|pause| pause.as_secs_f64() * 1000.0).context("no payment settled around the kill")
    };
    Ok(Pause { parallel, usual_ms: longest(false)?, after_kill_ms: longest(true)? })
}

pub fn print(setups: &[Setup]) {
    println!(
        "
Keysend payments of 2 000 sat over one channel, with keys in files and durable databases. 'round trip' is the time
between replica, signers and databases. 'pauses' are the longest times without a settled payment, before and at a
kill of the signer that the leader uses. Parallel payments settle together, so they pause longer even without a kill.
"
    );
    println!("guard                  round trip  direction  parallel     /s     p50 ms     p99 ms");
    for Setup { guard, round_trip_ms, payments, pauses } in setups {
        for Payments { direction, parallel, rate } in payments {
            let Rate { per_second, p50_ms, p99_ms, .. } = rate;
            println!(
                "{:<22} {round_trip_ms:>7.1} ms  {:<9}  {parallel:>8} {per_second:>6.1} {p50_ms:>10.1} {p99_ms:>10.1}",
                guard.name(),
                direction.name(),
            );
        }
        if !pauses.is_empty() {
            let show = |pause: &Pause| {
                format!("{:.0} and {:.0} ms with {} in flight", pause.usual_ms, pause.after_kill_ms, pause.parallel)
            };
            let pauses: Vec<_> = pauses.iter().map(show).collect();
            println!("{:34} pauses: {}", "", pauses.join(", "));
        }
    }
    println!();
}
