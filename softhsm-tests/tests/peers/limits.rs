//! The short form of the [generator that lives at a channel's limits](holdfast_softhsm_tests::limits), with `ldk-node`.

use anyhow::Result;
use bitcoin::Amount;
use holdfast_local::market::Market;
use holdfast_softhsm_tests::{
    Scene,
    limits::{self, LdkNode},
    seeds::for_each_seed,
};

#[test]
fn p7_a_busy_channel_never_closes_by_our_fault() {
    for_each_seed("limits", async |seed, _| history(seed, 0).await.unwrap());
}

#[test]
fn p7_a_channel_that_fills_up_after_a_spike_never_closes_by_our_fault() {
    for_each_seed("limits", async |seed, length| history(seed, length).await.unwrap());
}

async fn history(seed: u64, length: u64) -> Result<usize> {
    let scene = Scene::start(Scene::builder().counterparties(&["alice"])).await?;
    scene.fund_all(12, Amount::from_sat(30_000_000)).await?;
    let market = Market::open(&scene, 2).await?;
    scene.explain(limits::play(&scene, market, &LdkNode(scene.alice()), (seed, length)).await)
}
