//! A fee spike and full mempools cost no channel and no payment. All settings are the defaults, the signers' limits included,
//! unless a test says otherwise.

mod commitment_rate;
mod few_coins;
mod full_bound;
mod low_rates;
mod mass_close;
mod parallel;
mod reserve;

use anyhow::{Context, Result, ensure};
use bitcoin::{Address, Amount, Network, OutPoint, Txid};
use holdfast_local::{Builder, Counterparty, Deployment, Probe, market::Market, web};
use holdfast_softhsm_tests::{PROMPT, Scene};

/// An address of somebody else.
pub const CUSTOMER: &str = "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080";

pub fn builder(peers: &[&str]) -> Builder {
    Deployment::builder().counterparties(peers).default_allowance().durable(false)
}

/// Sends one coin to our wallet. Mine a block to confirm it.
pub async fn deposit(scene: &Scene, sat: u64) -> Result<Txid> {
    let address: Address<_> = scene.ok(&["address"])["address"].as_str().context("an address")?.parse()?;
    scene.bitcoind().pay(&[(address.require_network(Network::Regtest)?, Amount::from_sat(sat))]).await
}

/// Gives a peer coins for its channels and its own reserve. Mine a block to confirm them.
pub async fn fund(scene: &Scene, peer: &Counterparty) -> Result<()> {
    let coin = (peer.new_address().await?, Amount::from_sat(10_000_000));
    scene.bitcoind().pay(&vec![coin; 8]).await.map(drop)
}

/// Mines the market's blocks one at a time, and lets the leader answer each, until `probe` is ready. Fails after a day.
async fn mine_until(
    scene: &Scene,
    market: &mut Market<'_>,
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<Probe<()>>,
) -> Result<()> {
    let mut blocks = 0;
    loop {
        market.mine(1).await?;
        scene.synced().await?;
        blocks += 1;
        let Probe::Waiting(seen) = probe().await? else { return Ok(()) };
        ensure!(blocks < 144, "mined {blocks} blocks for {what}; last seen: {seen}");
    }
}

/// The same until a block spends `outpoint`.
async fn mine_until_spent(scene: &Scene, market: &mut Market<'_>, outpoint: OutPoint) -> Result<()> {
    let spent = async || Ok(Probe::when(!scene.bitcoind().is_unspent(outpoint).await?, (), || "it is unspent".into()));
    mine_until(scene, market, &format!("a spend of {outpoint}"), spent).await
}

/// Waits until a metric of the leader is as `wanted`.
async fn metric(scene: &Scene, name: &str, wanted: impl Fn(f64) -> bool) -> Result<()> {
    let look = async || {
        let page = web::get(&scene.leader().await?.0.health(), "/metrics").await?.body;
        let value = web::metric(&page, name);
        Ok(Probe::when(value.is_some_and(&wanted), (), || format!("{value:?}")))
    };
    scene.wait_for(name, PROMPT, look).await
}

/// Waits until the leader has the market's estimate.
async fn knows_price(scene: &Scene, sat_per_vb: f64) -> Result<()> {
    metric(scene, "holdfast_claim_fee_rate_sat_per_vb", |rate| (rate / sat_per_vb - 1.0).abs() < 0.3).await
}
