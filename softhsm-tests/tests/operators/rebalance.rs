//! A rebalance moves more than the daily allowance, and continues after its command was killed.

use std::io::{BufRead, BufReader};

use anyhow::{Context, Result, ensure};
use bitcoin::Amount;
use holdfast_local::Probe;
use holdfast_softhsm_tests::{PROMPT, Scene, rest::number};
use serde_json::Value;
use tokio::task::block_in_place;

const MOVED_MSAT: i64 = 3_000_000_000;
/// A step must fit into the tenth of a channel that ldk-node accepts in flight.
const CAPACITY_SAT: u64 = 10_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_rebalance_above_the_allowance_survives_a_kill_and_only_its_fees_stay_counted() -> Result<()> {
    let scene = Scene::start(Scene::builder().replicas(1).default_allowance()).await?;
    let (alice, bob) = (scene.alice(), scene.bob());
    scene.fund_all(2, Amount::from_sat(2 * CAPACITY_SAT)).await?;
    scene.open_channel_to(alice, CAPACITY_SAT).await?;
    scene.open_channel_from(bob, CAPACITY_SAT).await?;
    scene.open_channel_between(alice, bob, CAPACITY_SAT).await?;
    let (from, to) = (scene.channel_with(alice).await?, scene.channel_with(bob).await?);
    let channels = ["--from", from.channel_id.as_str(), "--to", to.channel_id.as_str()];
    let limits = || scene.ok(&["signer", "limits", "show"]);
    let before = limits();
    ensure!(number(&before["daily_allowance_sat"]) * 1000 < MOVED_MSAT, "{before}");

    // Each run fails at a step of its own until gossip has brought the peers' channel, and the next run skips that step.
    let small =
        [&["channel", "rebalance", "1000sat", "--retry-for", "1s", "--idempotency-key", "small"][..], &channels];
    let has_moved = async || {
        let output = scene.cli(&small.concat());
        Ok(Probe::when(output.status.success(), output.stdout, || String::from_utf8_lossy(&output.stderr).into()))
    };
    let small: Value = serde_json::from_slice(&scene.wait_for("a route to ourselves", 3 * PROMPT, has_moved).await?)?;

    let rebalance = |amount| [&["channel", "rebalance", amount, "--idempotency-key", "large"][..], &channels].concat();
    let mut killed = scene.begin(&rebalance("3000000sat"))?;
    let mut progress = BufReader::new(killed.stderr.take().context("its standard error")?);
    let mut first = String::new();
    block_in_place(|| progress.read_line(&mut first))?;
    killed.kill()?;
    killed.wait()?;
    ensure!(serde_json::from_str::<Value>(&first).is_ok_and(|it| it["progress"]["step_count"] == 1), "{first}");

    let done = scene.ok(&rebalance("3000000sat"));
    ensure!(number(&done["moved_msat"]) == MOVED_MSAT && number(&done["step_count"]) >= 5, "{done}");
    assert_eq!(scene.ok(&rebalance("3000000sat")), done, "nothing is left to move");
    let refusal = scene.fails(&rebalance("4000000sat"));
    ensure!(refusal.contains("belongs to another payment"), "{refusal}");

    let moved_msat = MOVED_MSAT + number(&small["moved_msat"]);
    let fees_msat = number(&done["fee_msat"]) + number(&small["fee_msat"]);
    let has_settled = async || {
        let shares = [scene.channel_with(alice).await?.local_msat, scene.channel_with(bob).await?.local_msat];
        let has_moved = shares == [from.local_msat - moved_msat - fees_msat, to.local_msat + moved_msat];
        let spent_sat = number(&limits()["spent_today_sat"]) - number(&before["spent_today_sat"]);
        // The allowance renews at midnight, so it may show less.
        let is_back = spent_sat <= fees_msat / 1000 + 1;
        Ok(Probe::when(has_moved && is_back, (), || format!("shares {shares:?}, and {spent_sat}sat are spent")))
    };
    scene.wait_for("the money to be back, less its fees", PROMPT, has_settled).await
}
