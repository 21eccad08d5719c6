//! A claim while the risk budget has no room.

use std::fs;

use bitcoin::Amount;
use holdfast_local::market::Market;
use holdfast_softhsm_tests::{Scene, onchain::output_of};

use super::{builder, knows_price, mine_until_spent};

/// The market asks three times the defended rate.
#[tokio::test(flavor = "multi_thread")]
async fn p6_a_claim_pays_the_market_while_the_risk_budget_is_full() {
    let builder = builder(&["alice", "bob"]).node_tables("[channels]\nmax_forward_percent = 100\n");
    let scene = Scene::start(builder.replicas(1).bounded_by(20_000_000)).await.unwrap();
    let (alice, bob, signer) = (scene.alice(), scene.counterparty("bob"), scene.signer());
    scene.fund_all(3, Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_from(alice, 3_000_000).await.unwrap();
    scene.open_channel_to(bob, 3_000_000).await.unwrap();
    scene.route_known(alice, bob).await.unwrap();
    let held = scene.half_settled(alice, bob, 250_000).await.unwrap();

    signer.kill().unwrap();
    let lowered = fs::read_to_string(signer.configuration()).unwrap().replace("= 20000000", "= 1000000");
    fs::write(signer.configuration(), lowered).unwrap();
    signer.start().await.unwrap();
    let mut market = Market::open(&scene, 300).await.unwrap();
    knows_price(&scene, 300.0).await.unwrap();
    let commitment = scene.publish_commitment(alice).await.unwrap();
    mine_until_spent(&scene, &mut market, commitment.input[0].previous_output).await.unwrap();

    // Larger by our fee of 1 sat.
    let claim = scene.unconfirmed_spender("the claim", output_of(&commitment, held.amount_sat + 1)).await.unwrap();
    let kept_sat: u64 = claim.output.iter().map(|output| output.value.to_sat()).sum();
    let coins = scene.utxos().await.unwrap();
    let is_spent = |coin: &str| claim.input.iter().any(|input| input.previous_output.to_string() == coin);
    let coins_sat: i64 = coins.iter().filter(|coin| is_spent(&coin.outpoint)).map(|coin| coin.amount_sat).sum();
    let rate = (coins_sat as u64 + held.amount_sat - kept_sat) / claim.vsize() as u64;
    assert!(rate >= 280, "{rate} sat/vB");
}
