//! Memory while the node receives and sends as much as it can.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::try_join_all;

use crate::{
    network::Network,
    payments::{Direction, Lane},
    usage::Programs,
};

const IN_FLIGHT: usize = 24;
const LOOKS: u32 = 10;

/// Returns what the programs use after each tenth of the time.
pub async fn measure(network: &Network<'_>, time: Duration) -> Result<Vec<Programs>> {
    let ((_, client), began) = (network.deployment.leader().await?, Instant::now());
    let mut looks = Vec::new();
    println!("\nseconds under load  payments   MB: leader   standby    signer");
    for end in (1..=LOOKS).map(|look| began + time * look / LOOKS) {
        let lanes = (0..IN_FLIGHT).map(|_| async {
            let mut payments = 0usize;
            while Instant::now() < end {
                // In turn, so that neither side of the channel runs dry.
                for direction in [Direction::Received, Direction::Sent] {
                    Lane::ours(network, direction).payment(client.clone()).await?;
                    payments += 1;
                }
            }
            anyhow::Ok(payments)
        });
        let payments: usize = try_join_all(lanes).await?.into_iter().sum();
        let used = Programs::look(network.deployment).await?;
        let [leader, standby, signer] = [used.leader, used.standby, used.signer].map(|used| used.megabytes());
        println!("{:>18} {payments:>9} {leader:>12} {standby:>9} {signer:>9}", began.elapsed().as_secs());
        looks.push(used);
    }
    Ok(looks)
}
