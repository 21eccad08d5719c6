//! Compares a node with one that is ten times as old. Both have one open channel and the same number of coins, so they
//! should cost the same. The payments are only rows, and add nothing to the history of that channel.

use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_local::{Builder, Deployment, Probe, programs::Programs};
use holdfast_proto::node::v1;
use serde::Serialize;

use super::{EDITION, blocks::Miner, calls, history};
use crate::{
    Arguments,
    latency::Latency,
    network::{self, Network},
    say, takeover, usage,
};

const PAYMENTS_FOR_EACH_DEPOSIT: u32 = 10;
/// Each round of deposits is merged into one coin.
const ROUND: u32 = 1000;
/// Enough for the last merge to be 2,016 blocks deep when the leader next moves transactions.
const SETTLING_BLOCKS: u32 = 2100;
/// The merges cost more than the signers allow in a day.
const FEES: &str = "signer.rules.onchain_daily_fee_sat = 100000000\nsigner.rules.max_daily_loss_sat = 1000000000\n";

#[derive(Debug, Serialize)]
pub struct Age {
    pub deposits: u32,
    pub payments: u32,
    /// From the start of the first replica until it led.
    pub cold_start_ms: f64,
    /// After the takeovers, so that both replicas have loaded the node as it is stored in the end.
    pub programs: usage::Programs,
    pub takeover_ms: f64,
    pub calls: Vec<Latency>,
}

pub async fn compare(arguments: &Arguments) -> Result<Vec<Age>> {
    let young = measure(arguments.deposits, arguments).await?;
    let old = measure(10 * arguments.deposits, arguments).await?;
    println!("\n{:<40} {:>10} {:>10} {:>7}", "", "young", "old", "ratio");
    for ((name, young), (_, old)) in young.figures().into_iter().zip(old.figures()) {
        println!("{name:<40} {young:>10.1} {old:>10.1} {:>7.2}", old / young);
    }
    Ok(vec![young, old])
}

impl Age {
    fn figures(&self) -> Vec<(String, f64)> {
        let whole = [
            ("payments", self.payments.into()),
            ("spent deposits", self.deposits.into()),
            ("the leader's MB", self.programs.leader.resident_bytes as f64 / 1e6),
            ("the standby's MB", self.programs.standby.resident_bytes as f64 / 1e6),
            ("cold start, ms", self.cold_start_ms),
            ("takeover to the next payment, ms", self.takeover_ms),
        ];
        let calls = self.calls.iter().map(|call| (format!("{}, ms", call.what), call.p50_ms));
        whole.into_iter().map(|(name, figure)| (name.to_owned(), figure)).chain(calls).collect()
    }
}

/// Generates the node unless the cache has it.
async fn measure(deposits: u32, arguments: &Arguments) -> Result<Age> {
    let saved = std::path::absolute(&arguments.cache)?.join(format!("age-{EDITION}-{deposits}"));
    if !Deployment::is_saved(&saved) {
        say(&format!("generating a node with {deposits} spent deposits into {}", saved.display()));
        let deployment = builder().replicas(1).durable(false).start().await?;
        deployment.explain(generate(&deployment, deposits).await)?;
        deployment.save(&saved).await?;
    }
    say(&format!("starting the node with {deposits} spent deposits"));
    let deployment = builder().saved(saved).install(Programs::find()?).await?;
    let measured = start_and_measure(&deployment, deposits, arguments.kills).await;
    deployment.explain(measured)
}

fn builder() -> Builder {
    let settings = format!("{FEES}{}", network::SETTINGS);
    Deployment::builder()
        .counterparties(&network::PAYER)
        .in_memory(&network::PAYER)
        .without_gossip()
        .settings(&settings)
}

async fn generate(deployment: &Deployment, deposits: u32) -> Result<()> {
    Network::set_up(deployment, 1).await?;
    let (mut miner, (_, mut client)) = (Miner::new(deployment, 1).await?, deployment.leader().await?);
    say("deposits");
    for first in (0..deposits).step_by(ROUND as usize) {
        miner.mine((deposits - first).min(ROUND), false).await?;
        let all =
            v1::ConsolidateCoinsRequest { fee_rate_sat_per_vb: Some(1.0), max_coins: Some(1400), ..Default::default() };
        deployment.confirm(&[client.consolidate_coins(all).await?.into_inner().txid.parse()?]).await?;
    }
    say("two weeks of blocks");
    for _ in 0..SETTLING_BLOCKS / 100 {
        deployment.mine(100).await?;
    }
    let database = deployment.postgres().client().await?;
    let have_moved = async || {
        let moved: i64 = database.query_one("SELECT count(*) FROM holdfast.settled_transactions", &[]).await?.get(0);
        Ok(Probe::when(moved >= deposits.into(), (), || format!("{moved} have moved")))
    };
    deployment.wait_for("the deposits to leave memory", Duration::from_secs(600), have_moved).await?;
    say("payments");
    deployment.replicas()[0].stop()?;
    history::add_rows(deployment, PAYMENTS_FOR_EACH_DEPOSIT * deposits).await
}

async fn start_and_measure(deployment: &Deployment, deposits: u32, kills: usize) -> Result<Age> {
    for peer in deployment.counterparties() {
        peer.sync().await?;
    }
    let began = Instant::now();
    deployment.start_holdfast().await?;
    let cold_start_ms = began.elapsed().as_secs_f64() * 1000.0;
    let network = Network::resume(deployment, 1).await?;
    let takeover_ms = takeover::measure(&network, 1, kills).await?.median_settled_ms;
    network.at_rest().await?;
    let programs = usage::Programs::look(deployment).await?;
    let calls = calls::measure(&network, network.payer().node_id()).await?.each;
    Ok(Age { deposits, payments: PAYMENTS_FOR_EACH_DEPOSIT * deposits, cold_start_ms, programs, takeover_ms, calls })
}
