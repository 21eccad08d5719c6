//! The rate of our commitments with anchors stays behind a spike: it lags, or a peer's limit holds it back.

use holdfast_local::{Probe, market::Market};
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint};

use super::{builder, deposit, fund, knows_price, mine_until, mine_until_spent};
use crate::operators::report;

/// At 250 sat/vB, a commitment with this many HTLCs would cost more than the 500,000 sat that LND allows.
const HTLCS: usize = 42;

#[tokio::test(flavor = "multi_thread")]
async fn p6_while_a_rise_waits_the_doctor_names_the_channel_and_a_force_close_confirms() {
    let scene = with_coins().await;
    let alice = scene.alice();
    scene.open_channel_to(alice, 12_000_000).await.unwrap();
    let mut market = Market::open(&scene, 2).await.unwrap();
    scene.synced().await.unwrap();
    for _ in 0..HTLCS {
        scene.hold_ours(alice, 27_000).await.unwrap();
    }
    let channel = scene.channel_with(alice).await.unwrap();

    // While alice is away, the channel keeps its rate. A replica that starts in a spike wants that spike's rate at once, and
    // a block later twice as much. So the limit binds only at LDK's next tick, a minute later, and the doctor shows that tick.
    alice.halt().await.unwrap();
    scene.stop_replicas().unwrap();
    market.spike(130, 120).await.unwrap();
    scene.start_replicas().await.unwrap();
    scene.synced().await.unwrap();
    market.ease(130).await.unwrap();
    market.spike(300, 200).await.unwrap();
    market.pass(1).await.unwrap();
    alice.resume().await.unwrap();
    scene.connect_to(alice.node_id(), alice.address()).await.unwrap();
    let is_named = async || {
        let report = report(&scene.cli(&["doctor"]))?;
        let mut findings = report["findings"].as_array().into_iter().flatten();
        let held = findings.find(|it| it["check"] == "channels-rate-held").and_then(|it| it["finding"].as_str());
        Ok(Probe::when(held.is_some_and(|text| text.contains(&channel.channel_id)), (), || format!("{report:#}")))
    };
    scene.wait_for("the doctor to name the channel", PROMPT * 5, is_named).await.unwrap();
    scene.synced().await.unwrap();

    // Or she would publish her own commitment.
    alice.halt().await.unwrap();
    scene.force_close(&channel).await.unwrap();
    let funding = outpoint(&channel.funding_outpoint).unwrap();
    let commitment = scene.unconfirmed_spender("our commitment", funding).await.unwrap();
    let fee_sat = 12_000_000 - commitment.output.iter().map(|output| output.value.to_sat()).sum::<u64>();
    assert!(fee_sat / commitment.weight().to_vbytes_ceil() < 10, "the rate has risen: the fee is {fee_sat} sat");
    assert_eq!(commitment.output.len(), HTLCS + 3, "the HTLCs, our balance and two anchors");

    mine_until_spent(&scene, &mut market, funding).await.unwrap();
    let height = scene.bitcoind().height().await.unwrap();
    assert!(scene.bitcoind().transactions_in_block(height).await.unwrap().contains(&commitment.compute_txid()));
    assert!(channel.htlcs.iter().all(|htlc| height < htlc.expiry_height.try_into().unwrap()), "at height {height}");
    assert!(market.floors().await.unwrap().iter().all(|floor| *floor > 190.0), "the spike must last until the end");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_that_a_peer_declines_for_the_lagging_rate_says_so_and_works_some_blocks_later() {
    let scene = with_coins().await;
    let alice = scene.alice();
    let mut market = Market::open(&scene, 2).await.unwrap();
    scene.synced().await.unwrap();
    market.spike(60, 30).await.unwrap();
    market.mine(1).await.unwrap();
    scene.synced().await.unwrap();
    knows_price(&scene, 60.0).await.unwrap();
    alice.sync().await.unwrap();

    let open = ["channel", "open", &format!("{}@{}", alice.node_id(), alice.address()), "1000000sat"];
    let refused = scene.fails(&open);
    assert!(refused.contains("commitment-rate-low") && refused.contains("after a few blocks"), "{refused}");
    let is_opened = async || {
        let output = scene.cli(&open);
        let error = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success() || error.contains("commitment-rate-low"), "{error}");
        Ok(Probe::when(output.status.success(), (), || error.into_owned()))
    };
    mine_until(&scene, &mut market, "our rate to catch up", is_opened).await.unwrap();
}

async fn with_coins() -> Scene {
    let scene = Scene::start(builder(&["alice"]).replicas(1)).await.unwrap();
    deposit(&scene, 100_000_000).await.unwrap();
    fund(&scene, scene.alice()).await.unwrap();
    scene.mine(1).await.unwrap();
    scene
}
