//! Payments per second through our node and through an ordinary one, and the signer calls that ours needs.
//!
//! The ordinary node is an `ldk-node` with its keys in its own process and its state in an SQLite file. The payer is an
//! `ldk-node` too. It is the same for both, and all results include its work.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use bitcoin::hashes::{Hash, sha256};
use futures::future::try_join_all;
use holdfast_local::{Client, Counterparty, Outcome, fresh_key, web};
use holdfast_orders::{Bill, LIFETIME};
use holdfast_proto::node::v1::{self, PaymentStatus};
use ldk_node::lightning_types::payment::PaymentHash;
use serde::Serialize;
use tokio::time::sleep;

use crate::{histogram::Histograms, network::Network};

/// Above the dust limit, so that every payment needs a signature for its HTLC.
pub const AMOUNT_MSAT: u64 = 2_000_000;
/// The start of each run, which does not count.
const WARM_UP: Duration = Duration::from_secs(1);
const DEADLINE: Duration = Duration::from_secs(60);
const CALLS: &str = "holdfast_signer_client_call_seconds";

/// The same payments through both nodes.
#[derive(Debug, Serialize)]
pub struct Comparison {
    pub direction: Direction,
    pub parallel: usize,
    pub ours: Rate,
    pub ordinary: Rate,
    /// Our payments per second, divided by the ordinary node's.
    pub rate_ratio: f64,
    /// Our p99, divided by the ordinary node's.
    pub p99_ratio: f64,
    pub signer_calls: SignerCalls,
}

/// From the view of the measured node.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    Received,
    Sent,
}

impl Direction {
    pub fn name(self) -> &'static str {
        match self {
            Self::Received => "received",
            Self::Sent => "sent",
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Rate {
    pub payments: usize,
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
}

impl Rate {
    /// The rate of the payments that ended within `time`.
    pub fn of(mut latencies: Vec<Duration>, time: Duration) -> Self {
        latencies.sort();
        let payments = latencies.len();
        let at = |percent: usize| latencies.get(payments * percent / 100).map_or(f64::NAN, |d| millis(*d));
        Self { payments, per_second: payments as f64 / time.as_secs_f64(), p50_ms: at(50), p99_ms: at(99) }
    }
}

/// From the replica's metrics. Quantiles are estimated from a histogram.
#[derive(Debug, Serialize)]
pub struct SignerCalls {
    pub all: Calls,
    pub by_call: Vec<Calls>,
}

#[derive(Debug, Serialize)]
pub struct Calls {
    pub call: String,
    pub per_payment: f64,
    pub mean_ms: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
}

/// Measures both nodes in turn, so that the machine is in about the same state for both.
pub async fn measure(network: &Network<'_>, time: Duration) -> Result<Vec<Comparison>> {
    let mut comparisons = Vec::new();
    for direction in [Direction::Received, Direction::Sent] {
        for parallel in [1, 8] {
            let lane = |measured| Lane { network, measured, direction };
            let ordinary = lane(Measured::Ordinary).run(parallel, time).await?;
            // The metrics include the calls of the warm-up, so divide by all payments of the run.
            let before = signer_calls(network).await?;
            let ours = lane(Measured::Ours).run(parallel, time).await?;
            let added = signer_calls(network).await?.since(&before);
            let (ordinary, (ours, made)) = (ordinary.0, ours);
            comparisons.push(Comparison {
                direction,
                parallel,
                rate_ratio: ours.per_second / ordinary.per_second,
                p99_ratio: ours.p99_ms / ordinary.p99_ms,
                ours,
                ordinary,
                signer_calls: SignerCalls::new(&added, made),
            });
        }
    }
    Ok(comparisons)
}

/// Payments of the payer with one node.
pub struct Lane<'a> {
    network: &'a Network<'a>,
    measured: Measured,
    direction: Direction,
}

#[derive(Clone, Copy)]
enum Measured {
    Ours,
    Ordinary,
}

impl<'a> Lane<'a> {
    pub fn ours(network: &'a Network<'a>, direction: Direction) -> Self {
        Self { network, measured: Measured::Ours, direction }
    }

    /// Returns the rate without the warm-up, and the number of all payments.
    pub async fn run(&self, parallel: usize, time: Duration) -> Result<(Rate, usize)> {
        let from = Instant::now() + WARM_UP;
        let end = from + time;
        let payments = self.pay_until(parallel, end).await?;
        // Payments count if they end after the warm-up and before the end of the run.
        let counted = payments.iter().filter(|(_, ended)| (from..end).contains(ended));
        Ok((Rate::of(counted.map(|(began, ended)| *ended - *began).collect(), time), payments.len()))
    }

    /// Returns the beginning and the end of each payment.
    pub async fn pay_until(&self, parallel: usize, end: Instant) -> Result<Vec<(Instant, Instant)>> {
        let (_, client) = self.network.deployment.leader().await?;
        let lanes = (0..parallel).map(|_| async {
            let mut payments = Vec::new();
            while Instant::now() < end {
                let began = Instant::now();
                self.payment(client.clone()).await?;
                payments.push((began, Instant::now()));
            }
            anyhow::Ok(payments)
        });
        Ok(try_join_all(lanes).await?.concat())
    }

    pub async fn payment(&self, client: Client) -> Result<()> {
        self.payment_of(AMOUNT_MSAT, client).await
    }

    pub async fn payment_of(&self, amount_msat: u64, mut client: Client) -> Result<()> {
        let payer = self.network.payer();
        match (self.direction, self.measured) {
            (Direction::Received, Measured::Ours) => keysend(payer, self.network.ours, amount_msat).await,
            (Direction::Received, Measured::Ordinary) => {
                keysend(payer, self.network.baseline().node_id(), amount_msat).await
            }
            (Direction::Sent, Measured::Ordinary) => {
                keysend(self.network.baseline(), payer.node_id(), amount_msat).await
            }
            (Direction::Sent, Measured::Ours) => {
                let mut preimage = [0; 32];
                getrandom::fill(&mut preimage).map_err(|error| anyhow!("randomness: {error}"))?;
                let bill = Bill::parse(&sha256::Hash::hash(&preimage).to_string());
                let what = bill.and_then(|bill| bill.order(Some(amount_msat), None)).context("an order")?;
                let request = v1::SendKeysendRequest {
                    node_id: payer.node_id().to_string(),
                    amount_msat: amount_msat.cast_signed(),
                    order: holdfast_orders::sign(&self.network.orders, &self.network.ours.serialize(), LIFETIME, what)?,
                    preimage: hex::encode(preimage),
                    idempotency_key: fresh_key(),
                    ..Default::default()
                };
                let payment = client.send_keysend(request).await?.into_inner();
                match payment.status() {
                    PaymentStatus::Succeeded => Ok(()),
                    _ => bail!("our payment did not succeed: {payment:?}"),
                }
            }
        }
    }
}

pub async fn keysend(from: &Counterparty, to: bitcoin::secp256k1::PublicKey, amount_msat: u64) -> Result<()> {
    let hash = from.keysend(to, amount_msat).await?;
    settled(from, hash, Duration::from_millis(1)).await
}

/// Waits until a payment by `from` has succeeded, and looks every `interval`. `Counterparty::outcome` is too slow to
/// measure with.
pub async fn settled(from: &Counterparty, hash: PaymentHash, interval: Duration) -> Result<()> {
    let end = Instant::now() + DEADLINE;
    while Instant::now() < end {
        match from.outcomes(hash).first() {
            Some(Outcome::Succeeded { .. }) => return Ok(()),
            Some(Outcome::Failed { reason }) => bail!("{}'s payment failed: {reason}", from.name()),
            None => sleep(interval).await,
        }
    }
    bail!("{}'s payment did not end within {DEADLINE:?}", from.name())
}

async fn signer_calls(network: &Network<'_>) -> Result<Histograms> {
    let (leader, _) = network.deployment.leader().await?;
    let text = web::get(&leader.health(), "/metrics").await?.body;
    Ok(Histograms::read(&text, CALLS, "call"))
}

impl SignerCalls {
    fn new(added: &Histograms, payments: usize) -> Self {
        let calls = |call: &str, histogram: &crate::histogram::Histogram| Calls {
            call: call.to_owned(),
            per_payment: histogram.count / payments as f64,
            mean_ms: histogram.sum / histogram.count * 1000.0,
            p50_ms: histogram.quantile(0.5) * 1000.0,
            p99_ms: histogram.quantile(0.99) * 1000.0,
        };
        let by_call = added.0.iter().map(|(call, histogram)| calls(call, histogram)).collect();
        Self { all: calls("all", &added.total()), by_call }
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}
