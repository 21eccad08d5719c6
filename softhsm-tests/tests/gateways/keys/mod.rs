//! A seeded client pays under idempotency keys that collide, in every form, while commits stall and programs die. Only its
//! peer and bitcoind say what was paid. `judge.rs` lists the promises.
//!
//! `HOLDFAST_SEED` chooses the requests and the faults, but not their timing. `HOLDFAST_SEEDS` plays further seeds.
//! `upgrades::keys` has the same client pay through the programs of a release.

mod connection;
mod judge;
pub mod player;
pub mod requests;

use anyhow::Result;
use holdfast_local::{Builder, Deployment};
use holdfast_softhsm_tests::{Scene, seeds::setting};

use self::{
    player::{Player, Victim},
    requests::Inputs,
};

/// So many seeds stay far below the channel's capacity and the signers' daily limits.
const SEEDS_PER_DEPLOYMENT: usize = 10;

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_key_pays_once_and_allows_a_refund_only_if_nothing_arrives() {
    for seeds in seeds(1).chunks(SEEDS_PER_DEPLOYMENT) {
        let scene = Scene::start(builder()).await.unwrap();
        play(&scene, seeds).await;
    }
}

/// Calls that go straight to a replica have no order, so the daily allowance pays them.
pub fn builder() -> Builder {
    Deployment::builder().replicas(2).counterparties(&["alice"]).default_allowance().durable(false)
}

/// Returns the seeds that the environment asks for, or else `count` of them.
pub fn seeds(count: u64) -> Vec<u64> {
    let first = setting("HOLDFAST_SEED", 1);
    (first..first + setting("HOLDFAST_SEEDS", count)).collect()
}

/// Plays all the seeds, and only then panics with each kind of violation.
pub async fn play(scene: &Scene, seeds: &[u64]) {
    let mut player = Player::start(scene).await.unwrap();
    let played = Box::pin(play_each(&mut player, seeds)).await;
    player.must_have_found_nothing(played);
}

async fn play_each(player: &mut Player<'_>, seeds: &[u64]) -> Result<()> {
    for seed in seeds {
        player.begin(*seed);
        for victim in [Victim::Nobody, Victim::Leader, Victim::Gateway] {
            player.round(Inputs::All, victim).await?;
        }
        player.conclude().await?;
    }
    Ok(())
}
