//! Counts the round trips that a payment waits for, from how much longer it takes when the signer or Postgres is far
//! away.

use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_local::{Custody, Deployment};
use serde::Serialize;
use tokio::time::sleep;

use crate::{
    network::{self, Network},
    payments::{Direction, Lane},
    say,
};

/// Much longer than the work of a payment, so that the trips stand out.
const FAR: Duration = Duration::from_millis(100);
/// Long enough for a payment to leave the commitments.
const REST: Duration = Duration::from_millis(500);
const PAYMENTS: usize = 11;
/// The direction, and whether the channel comes to rest before each payment.
const CASES: [(Direction, bool); 4] =
    [(Direction::Received, true), (Direction::Received, false), (Direction::Sent, true), (Direction::Sent, false)];

/// The trips of a payment, by the part that is far away.
#[derive(Debug, Serialize)]
pub struct Trips {
    pub direction: Direction,
    pub alone: bool,
    pub signer: f64,
    pub postgres: f64,
    /// Less than the sum if some trips overlap.
    pub both: f64,
}

pub async fn measure() -> Result<Vec<Trips>> {
    let near = latencies(Duration::ZERO, Duration::ZERO).await?;
    let signer = latencies(FAR, Duration::ZERO).await?;
    let postgres = latencies(Duration::ZERO, FAR).await?;
    let both = latencies(FAR, FAR).await?;
    let trips = CASES.into_iter().enumerate().map(|(case, (direction, alone))| {
        let count = |far: &[Duration]| far[case].saturating_sub(near[case]).div_duration_f64(FAR);
        Trips { direction, alone, signer: count(&signer), postgres: count(&postgres), both: count(&both) }
    });
    Ok(trips.collect())
}

/// The median time of a payment in each case.
async fn latencies(signer: Duration, postgres: Duration) -> Result<Vec<Duration>> {
    say(&format!("the signer is {signer:?} away, Postgres {postgres:?}"));
    let builder = Deployment::builder().replicas(1).custody(Custody::File).distances(signer, postgres);
    let builder = builder.counterparties(&network::PAYER).in_memory(&network::PAYER).settings(network::SETTINGS);
    let deployment = builder.start().await?;
    let measured = medians(&deployment).await;
    deployment.explain(measured)
}

async fn medians(deployment: &Deployment) -> Result<Vec<Duration>> {
    let network = Network::set_up(deployment, 1).await?;
    let (_, client) = deployment.leader().await?;
    let mut medians = Vec::new();
    for (direction, alone) in CASES {
        let mut times = Vec::new();
        for _ in 0..PAYMENTS {
            if alone {
                sleep(REST).await;
            }
            let began = Instant::now();
            Lane::ours(&network, direction).payment(client.clone()).await?;
            times.push(began.elapsed());
        }
        times.sort();
        let millis: Vec<_> = times.iter().map(Duration::as_millis).collect();
        say(&format!("{}, {}: {millis:?} ms", direction.name(), manner(alone)));
        medians.push(times[PAYMENTS / 2]);
    }
    Ok(medians)
}

pub fn print(all: &[Trips]) {
    println!(
        "
Round trips that a keysend payment waits for, if the signer, Postgres or both are {FAR:?} away. 'in a row', a payment
also waits until the one before has left the channel's commitments.
"
    );
    println!("direction  payments  signer  Postgres   both");
    for Trips { direction, alone, signer, postgres, both } in all {
        let payments = manner(*alone);
        println!("{:<9}  {payments:<8} {signer:>7.1} {postgres:>9.1} {both:>6.1}", direction.name());
    }
    println!();
}

fn manner(alone: bool) -> &'static str {
    if alone { "alone" } else { "in a row" }
}
