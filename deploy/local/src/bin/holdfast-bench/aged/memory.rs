//! Memory while the node receives and sends at a steady rate, or as much as it can.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::try_join_all;
use serde::Serialize;
use tokio::{sync::Mutex, time::interval};

use crate::{
    latency::percentile,
    network::Network,
    payments::{Direction, Lane},
    usage::Programs,
};

const IN_FLIGHT: usize = 24;
const LOOKS: u32 = 10;

/// A part of the time, and the memory at its end.
#[derive(Debug, Serialize)]
pub struct Look {
    pub seconds: u64,
    pub payments: usize,
    pub median_ms: f64,
    pub slowest_ms: f64,
    #[serde(flatten)]
    pub used: Programs,
}

/// Looks after each tenth of the time.
pub async fn measure(network: &Network<'_>, time: Duration, per_second: Option<u32>) -> Result<Vec<Look>> {
    let ((_, client), began) = (network.deployment.leader().await?, Instant::now());
    let mut looks = Vec::new();
    let pace = per_second.map(|rate| Mutex::new(interval(Duration::from_secs(1) / rate)));
    println!("\nseconds under load  payments  median ms  slowest ms   MB: leader  its peak   standby    signer");
    for end in (1..=LOOKS).map(|look| began + time * look / LOOKS) {
        let lanes = (0..IN_FLIGHT).map(|_| async {
            let mut took = Vec::new();
            while Instant::now() < end {
                // In turn, so that neither side of the channel runs dry.
                for direction in [Direction::Received, Direction::Sent] {
                    if let Some(pace) = &pace {
                        pace.lock().await.tick().await;
                    }
                    let began = Instant::now();
                    Lane::ours(network, direction).payment(client.clone()).await?;
                    took.push(began.elapsed());
                }
            }
            anyhow::Ok(took)
        });
        let mut took = try_join_all(lanes).await?.concat();
        took.sort();
        let (seconds, payments, median_ms) = (began.elapsed().as_secs(), took.len(), percentile(&took, 50));
        let slowest_ms = took.last().map_or(f64::NAN, |last| last.as_secs_f64() * 1000.0);
        let used = Programs::look(network.deployment).await?;
        let [leader, standby, signer] = [used.leader, used.standby, used.signer].map(|used| used.megabytes());
        print!("{seconds:>18} {payments:>9} {median_ms:>10.0} {slowest_ms:>11.0}");
        println!(" {leader:>12} {:>9} {standby:>9} {signer:>9}", used.leader.peak_bytes / 1_000_000);
        looks.push(Look { seconds, payments, median_ms, slowest_ms, used });
    }
    let (first, second) = looks.split_at(looks.len() / 2);
    let megabytes = |half: &[Look]| half.last().map_or(0, |look| look.used.leader.megabytes().cast_signed());
    let payments: usize = second.iter().map(|look| look.payments).sum();
    println!(
        "in the second half, the leader grew by {} MB in {payments} payments",
        megabytes(second) - megabytes(first)
    );
    Ok(looks)
}
