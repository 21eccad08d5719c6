//! Processor time for a payment: ours, the part of it that LDK's design demands, and the peers'.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use holdfast_local::{used::Used, web};
use serde::Serialize;

use crate::{
    network::Network,
    payments::{Direction, Lane},
    usage::Programs,
};

pub const ORDER: &str = "received 1 and 24 at a time, sent 1 and 24 at a time";

/// Times are for one payment.
#[derive(Debug, Serialize)]
pub struct Cost {
    pub direction: Direction,
    pub in_flight: usize,
    pub per_second: f64,
    pub leader_ms: f64,
    /// The part of the leader's in which LDK encodes its channel manager, which it can only do as a whole.
    pub encoding_ms: f64,
    pub standby_ms: f64,
    pub signer_ms: f64,
    pub peers_ms: f64,
}

pub async fn measure(network: &Network<'_>, time: Duration) -> Result<Vec<Cost>> {
    let mut costs = Vec::new();
    println!("direction  in flight      /s   CPU ms for each: leader  encoding  standby   signer    peers");
    for (direction, in_flight) in [Direction::Received, Direction::Sent].into_iter().flat_map(|to| [(to, 1), (to, 24)])
    {
        let (before, began) = (seconds(network).await?, Instant::now());
        let payments = Lane::ours(network, direction).pay_until(in_flight, began + time).await?.len() as f64;
        let (per_second, after) = (payments / began.elapsed().as_secs_f64(), seconds(network).await?);
        let [leader_ms, encoding_ms, standby_ms, signer_ms, peers_ms] =
            std::array::from_fn(|part| (after[part] - before[part]) * 1000.0 / payments);
        println!(
            "{:<9} {in_flight:>10} {per_second:>7.0} {leader_ms:>25.1} {encoding_ms:>9.1} {standby_ms:>8.1} {signer_ms:>8.1} \
             {peers_ms:>8.1}",
            direction.name()
        );
        costs.push(Cost { direction, in_flight, per_second, leader_ms, encoding_ms, standby_ms, signer_ms, peers_ms });
    }
    Ok(costs)
}

async fn seconds(network: &Network<'_>) -> Result<[f64; 5]> {
    let page = web::get(&network.deployment.leader().await?.0.health(), "/metrics").await?.body;
    let encoding = web::metric(&page, "holdfast_manager_encoding_seconds_total").context("the time for encoding")?;
    let Programs { leader, standby, signer } = Programs::look(network.deployment).await?;
    Ok([leader.cpu_seconds, encoding, standby.cpu_seconds, signer.cpu_seconds, Used::by_peers()?.cpu_seconds])
}
