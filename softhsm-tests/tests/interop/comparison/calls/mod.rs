//! The time of each call that users make often, and the processor time of an idle node, beside LND on its disk.
//!
//! [`nodes`] gives both nodes the same channels and history, [`table`] lists the calls, and [`ways`] sends them. Nothing here
//! judges a figure, but an answer that is an error, or lacks its content, fails the run.

mod nodes;
mod table;
mod ways;

use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_local::programs::Programs;
use tokio::time::sleep;

use self::{
    nodes::{History, Nodes},
    table::{Call, Facts, Inputs, Needs},
    ways::{Clients, Way},
};
use super::{
    contest::{self, Build},
    sums::median,
};
use crate::stage::setting;

/// Each way makes each call `HOLDFAST_ROUNDS` times, and each idle period lasts `HOLDFAST_IDLE` seconds. An aged node has
/// `HOLDFAST_DEPOSITS` deposits, and has sent, received and forwarded `HOLDFAST_COUNT` payments each.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=calls`"]
async fn beside_lnd() -> Result<()> {
    let rounds = setting("HOLDFAST_ROUNDS", 41)?;
    // This often, the signer decrypts its seed as a test. A shorter period would have all of that cost, or none.
    let idle = Duration::from_secs(setting("HOLDFAST_IDLE", 200)?.into());
    let aged = History::new(setting("HOLDFAST_COUNT", 1000)?, setting("HOLDFAST_DEPOSITS", 200)?)?;

    let (stage, gateway) = contest::start(Programs::find()?).await?;
    let build = Build { name: "Holdfast".to_owned(), gateway, stage };
    let stage = &build.stage;
    let lnd = stage.explain(contest::lnd(stage, "lnd", "").await)?;
    let nodes = stage.explain(Nodes::connect(&build, &*lnd).await)?;
    let clients = Clients::new(&build, &nodes).await?;

    let mut failures = 0;
    for (age, history) in [("new", History::new(1, 1)?), ("aged", aged)] {
        stage.explain(nodes.add(history).await)?;
        println!("\nThe {age} node: {history:?}");
        print_idle_cost(&nodes, idle).await?;
        let facts = [nodes.facts(&nodes.ours, history).await?, nodes.facts(&nodes.lnd, history).await?];
        let run = Run { nodes: &nodes, clients: &clients, facts, rounds };
        println!("Median ms of {rounds} calls, and the ratio to LND");
        println!("{:36}{}", "", Way::ALL.map(|way| format!("{:>18}", way.title())).concat());
        for (index, call) in table::calls(&run.facts[0], &Inputs::default()).iter().enumerate() {
            let cells = stage.explain(run.measure(index, call).await)?;
            print_row(call.name, &cells);
            for (way, cell) in Way::ALL.into_iter().zip(cells) {
                if let Some(Err(error)) = cell {
                    println!("    {}: {error:#}", way.title());
                    failures += 1;
                }
            }
        }
    }
    ensure!(failures == 0, "{failures} cells have failed: each error is below its row");
    Ok(())
}

/// The ms of one call in one way, or its first error. `None` if that way lacks the call.
type Cell = Option<Result<Vec<f64>>>;

struct Run<'a> {
    nodes: &'a Nodes<'a>,
    clients: &'a Clients<'a>,
    /// Those of Holdfast, and those of LND.
    facts: [Facts; 2],
    rounds: u32,
}

impl Run<'_> {
    /// Times the call at `index` of the table, and returns a cell for each of [`Way::ALL`].
    ///
    /// The ways take turns, so that a slow moment of the machine hits all of them. Their order changes in each round, because
    /// a call can leave work that delays the next one.
    async fn measure(&self, index: usize, call: &Call<'_>) -> Result<[Cell; Way::ALL.len()]> {
        let mut cells: [Cell; _] = Way::ALL.map(|way| way.has(call).then(|| Ok(Vec::new())));
        let mut random = fastrand::Rng::with_seed(1);
        for round in 0..=self.rounds {
            if call.needs == Needs::Address {
                // Otherwise each withdrawal would spend unconfirmed change, until bitcoind refuses the chain.
                self.nodes.mine(1).await?;
            }
            let mut turns: Vec<_> = Way::ALL.into_iter().zip(&mut cells).collect();
            random.shuffle(&mut turns);
            for (way, cell) in turns {
                let Some(Ok(times)) = &mut *cell else { continue };
                let inputs = self.nodes.inputs(call.needs, way == Way::LeaderGrpc).await?;
                let calls = table::calls(&self.facts[usize::from(way == Way::Lnd)], &inputs);
                match self.clients.time(way, &calls[index]).await {
                    // The first round opens connections and fills caches.
                    Ok(_) if round == 0 => {}
                    Ok(time) => times.push(time.as_secs_f64() * 1e3),
                    // One failure must not cost the figures of the other calls.
                    Err(error) => *cell = Some(Err(error)),
                }
            }
        }
        Ok(cells)
    }
}

fn print_row(name: &str, cells: &[Cell; Way::ALL.len()]) {
    let [.., lnd] = cells;
    let show = |cell: &Cell| match (cell, lnd) {
        (None, _) => String::new(),
        (Some(Err(_)), _) => "failed".to_owned(),
        (Some(Ok(times)), Some(Ok(base))) => {
            let ms = median(times.clone());
            format!("{ms:.2} ({:5.2})", ms / median(base.clone()))
        }
        (Some(Ok(times)), _) => format!("{:.2}{:8}", median(times.clone()), ""),
    };
    println!("{name:36}{}", cells.each_ref().map(|cell| format!("{:>18}", show(cell))).concat());
}

async fn print_idle_cost(nodes: &Nodes<'_>, period: Duration) -> Result<()> {
    // The work that the last payments and blocks have left ends first.
    sleep((period / 3).min(Duration::from_secs(20))).await;
    let ((programs, postgres), (lnd, _)) =
        tokio::try_join!(nodes.ours.measured.ms_a_second(period), nodes.lnd.measured.ms_a_second(period))?;
    let ours = programs.iter().sum::<f64>() + postgres;
    let lnd: f64 = lnd.iter().sum();
    println!(
        "Idle, processor ms a second: {ours:.1} ({:.2}) = {programs:.1?} of replica, signer and gateway + {postgres:.1} \
         of Postgres; LND {lnd:.1}",
        ours / lnd
    );
    Ok(())
}
