//! Short rounds of payments, in which the nodes take turns, so that a slow moment of the machine hits all of them.

use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use holdfast_softhsm_tests::rest::Rest;

use super::{
    contest::{Contest, pay, successes},
    node::AMOUNT_MSAT,
    sums::Sums,
};
use crate::stage::setting;

/// Payments in flight, and how many each of those lanes makes in a round. The hub's database waits 10 ms for more writes, several
/// times in each payment. So with 24 in flight, the cores are often idle. The last load comes closer to their limit, and
/// still fits the 64 slots of our channel.
const LOADS: [(usize, usize); 3] = [(1, 20), (24, 6), (48, 4)];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=light`"]
async fn beside_lnd() -> Result<()> {
    let rounds = setting("HOLDFAST_ROUNDS", 6)?;
    let contest = Contest::start().await?;
    let nodes = contest.nodes().await?;
    println!("Each ratio is to {}.", nodes[0].name);
    for load in LOADS {
        let mut sums = vec![<[Sums; 2]>::default(); nodes.len()];
        for _ in 0..rounds {
            for (node, [received, sent]) in nodes.iter().zip(&mut sums) {
                for (sums, from, to) in [(received, &node.hub, &node.rest), (sent, &node.rest, &node.hub)] {
                    sums.add(&node.measured, round(node.name, from, to, load)).await?;
                }
            }
        }
        println!("\n{} in flight | {} | {}", load.0, Sums::OF_NODE, Sums::OF_OTHERS);
        for (node, both) in nodes.iter().zip(&sums) {
            for ((direction, sums), base) in ["received", "sent"].into_iter().zip(both).zip(&sums[0]) {
                println!("{:<16} {direction:<8} {} | {}", node.name, sums.of_node(base), sums.of_others());
            }
        }
    }
    Ok(())
}

/// Returns the time of each payment.
async fn round(name: &str, from: &Rest, to: &Rest, (lanes, each): (usize, usize)) -> Result<Vec<Duration>> {
    let lane = async |_| {
        let mut outcomes = Vec::new();
        for _ in 0..each {
            outcomes.push(pay(from, to, AMOUNT_MSAT).await);
        }
        outcomes
    };
    successes(name, join_all((0..lanes).map(lane)).await.into_iter().flatten().collect())
}
