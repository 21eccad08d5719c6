//! Measures the time from `kill -9` of the leader to the first payment through the next one.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail};
use bitcoin::secp256k1::PublicKey;
use holdfast_local::{Counterparty, Outcome, Probe, used::Used};
use holdfast_proto::node::{unix_ms, v1};
use serde::Serialize;
use tokio::time::sleep;

use crate::{
    network::Network,
    payments::{Direction, Lane},
};

const AMOUNT_MSAT: u64 = 2_000_000;
const DEADLINE: Duration = Duration::from_secs(60);
/// Payments flow for this long right before each kill, so that the standby's copy lacks something.
const BUSY: Duration = Duration::from_millis(300);
/// The payer begins another payment when the last one has failed or has taken this long. If there were more at the same
/// time, they would wait for each other in the payer's node.
const PATIENCE: Duration = Duration::from_millis(500);

#[derive(Debug, Default, Serialize)]
pub struct Takeovers {
    pub channels: usize,
    pub median_settled_ms: f64,
    pub kills: Vec<Kill>,
}

/// All times count from the kill.
#[derive(Debug, Serialize)]
pub struct Kill {
    /// Postgres had the next leader's term.
    pub term_raised_ms: f64,
    /// The payer could use a channel with our node.
    pub first_channel_ms: f64,
    /// A payment that began after the kill had settled.
    pub settled_ms: f64,
    /// Both sides could use all channels.
    pub all_channels_ms: f64,
    /// Payments that began before one settled.
    pub attempts: usize,
    /// Processor time until that payment had settled: of the next leader, the signer, and the peers.
    pub cpu_ms: [f64; 3],
    /// The phases of the takeover, as the new leader recorded them.
    pub phases_us: BTreeMap<String, u64>,
}

pub async fn measure(network: &Network<'_>, channels: usize, kills: usize) -> Result<Takeovers> {
    let mut all = Vec::new();
    for _ in 0..kills {
        network.at_rest().await?;
        Lane::ours(network, Direction::Received).pay_until(1, Instant::now() + BUSY).await?;
        all.push(kill(network, channels).await?);
    }
    let mut settled: Vec<f64> = all.iter().map(|kill| kill.settled_ms).collect();
    settled.sort_by(f64::total_cmp);
    let median_settled_ms = settled.get(settled.len() / 2).copied().unwrap_or(f64::NAN);
    Ok(Takeovers { channels, median_settled_ms, kills: all })
}

fn micros(took: &prost_types::Duration) -> u64 {
    Duration::try_from(*took).map_or(0, |took| took.as_micros() as u64)
}

async fn kill(network: &Network<'_>, channels: usize) -> Result<Kill> {
    let deployment = network.deployment;
    let (leader, _) = deployment.leader().await?;
    let (next, signer) = (deployment.standby().await?.process(), deployment.signer().process());
    let used = || anyhow::Ok([Used::by(next)?, Used::by(signer)?, Used::by_peers()?]);
    let (before, wall) = (used()?, SystemTime::now());
    let killed = Instant::now();
    leader.kill()?;
    let pay = async { Ok((first_payment(network.payer(), network.ours, channels).await?, used()?)) };
    let ((paid, after), all_channels) = tokio::try_join!(pay, all_usable(network, channels))?;

    let (_, mut client) = deployment.leader().await?;
    let status = client.get_leader(v1::GetLeaderRequest {}).await?.into_inner();
    let takeover = status.takeovers.into_iter().next().context("the leader has no record of its takeover")?;
    let wall_ms = u64::try_from(wall.duration_since(UNIX_EPOCH)?.as_millis())?;
    let since = |at: Instant| at.saturating_duration_since(killed).as_secs_f64() * 1000.0;
    let kill = Kill {
        term_raised_ms: takeover.elect_time.as_ref().map_or(0, unix_ms).saturating_sub(wall_ms) as f64,
        first_channel_ms: since(paid.channel),
        settled_ms: since(paid.settled),
        all_channels_ms: since(all_channels),
        attempts: paid.attempts,
        cpu_ms: std::array::from_fn(|part| (after[part].cpu_seconds - before[part].cpu_seconds) * 1000.0),
        phases_us: takeover.phases.iter().map(|(name, took)| (name.clone(), micros(took))).collect(),
    };

    leader.start().await?;
    let stands_by = async || Ok(Probe::when(!leader.leads().await?, (), || "it still leads".into()));
    deployment.wait_for("the killed replica to stand by", DEADLINE, stands_by).await?;
    network.usable().await?;
    Ok(kill)
}

struct Paid {
    channel: Instant,
    settled: Instant,
    attempts: usize,
}

/// Pays again and again, from the moment at which the payer can use a channel, until a payment settles.
async fn first_payment(payer: &Counterparty, ours: PublicKey, channels: usize) -> Result<Paid> {
    let end = Instant::now() + DEADLINE;
    let (mut pending, mut attempts, mut last) = (Vec::new(), 0, None::<Instant>);
    let (mut gone, mut channel) = (false, None);
    while Instant::now() < end {
        for &hash in &pending {
            if let Some(Outcome::Succeeded { .. }) = payer.outcomes(hash).first() {
                let settled = Instant::now();
                return Ok(Paid { channel: channel.unwrap_or(settled), settled, attempts });
            }
        }
        pending.retain(|&hash| payer.outcomes(hash).is_empty());
        let usable = payer.channels().iter().any(|c| c.is_usable && c.counterparty_node_id == ours);
        // At first the payer has not noticed yet that the old leader is gone.
        gone |= !usable;
        if gone && usable {
            channel.get_or_insert_with(Instant::now);
            if pending.is_empty() || last.is_none_or(|last| last.elapsed() >= PATIENCE) {
                last = Some(Instant::now());
                attempts += 1;
                // An error counts as an attempt that failed at once.
                pending.extend(payer.keysend(ours, AMOUNT_MSAT).await);
            }
        }
        sleep(look(channels) / 5).await;
    }
    bail!("no payment settled within {DEADLINE:?} of the kill")
}

async fn all_usable(network: &Network<'_>, channels: usize) -> Result<Instant> {
    let end = Instant::now() + DEADLINE;
    let mut gone = false;
    while Instant::now() < end {
        let usable = network.usable_to_peers();
        gone |= usable < channels;
        if gone && usable == channels {
            return Ok(Instant::now());
        }
        sleep(look(channels)).await;
    }
    bail!("{} of {channels} channels were usable within {DEADLINE:?} of the kill", network.usable_to_peers())
}

/// Listing many channels often would take the processor from the node.
fn look(channels: usize) -> Duration {
    Duration::from_millis(5 + channels as u64 / 20)
}
