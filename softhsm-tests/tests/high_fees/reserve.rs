//! A force-close with few coins: the reserve stays confirmed, and a claim bids what it can.

use holdfast_local::market::Market;
use holdfast_softhsm_tests::{Scene, onchain::outpoint};

use super::{CUSTOMER, builder, deposit, fund, knows_price, metric, mine_until_spent};

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_pending_withdrawal_from_the_only_coin_holds_up_no_force_close() {
    let scene = Scene::start(builder(&["alice"])).await.unwrap();
    deposit(&scene, 100_000_000).await.unwrap();
    fund(&scene, scene.alice()).await.unwrap();
    scene.mine(1).await.unwrap();
    scene.open_channel_to(scene.alice(), 1_000_000).await.unwrap();
    scene.alice().halt().await.unwrap();
    let mut market = Market::open(&scene, 20).await.unwrap();
    knows_price(&scene, 20.0).await.unwrap();

    let sent = scene.ok(&["wallet", "send", CUSTOMER, "50000000sat", "--fee-rate", "2"]);
    let balance = scene.balance().await.unwrap();
    assert_eq!((balance.onchain_confirmed_sat, balance.onchain_reserve_sat), (329_400, 329_400));
    assert_eq!(balance.reserve_covers_sat_per_vb, Some(300));

    let channel = scene.channel_with(scene.alice()).await.unwrap();
    scene.force_close(&channel).await.unwrap();
    mine_until_spent(&scene, &mut market, outpoint(&channel.funding_outpoint).unwrap()).await.unwrap();
    let withdrawal = sent["txid"].as_str().unwrap().parse().unwrap();
    assert!(scene.bitcoind().mempool().await.unwrap().contains(&withdrawal), "the withdrawal must still wait");
}

/// The wallet has the reserve that earlier releases kept by default.
#[tokio::test(flavor = "multi_thread")]
async fn p6_with_too_small_a_reserve_a_close_bids_what_it_can_and_raises_an_alarm() {
    let small = builder(&["alice"]).node_tables("[wallet]\nreserve_per_channel_sat = 10000\n");
    let scene = Scene::start(small).await.unwrap();
    deposit(&scene, 5_000_000).await.unwrap();
    fund(&scene, scene.alice()).await.unwrap();
    scene.mine(1).await.unwrap();
    for _ in 0..2 {
        scene.open_channel_to(scene.alice(), 2_000_000).await.unwrap();
    }
    scene.alice().halt().await.unwrap();
    let sent = scene.ok(&["wallet", "send-all", CUSTOMER]);
    scene.unconfirmed(sent["txid"].as_str().unwrap().parse().unwrap()).await.unwrap();
    let mut market = Market::open(&scene, 60).await.unwrap();
    knows_price(&scene, 60.0).await.unwrap();
    scene.synced().await.unwrap();
    assert_eq!(scene.balance().await.unwrap().onchain_confirmed_sat, 20_000);
    metric(&scene, "holdfast_reserve_covers_sat_per_vb", |rate| rate == 9.0).await.unwrap();

    // One close takes both coins, and the other goes out without a child.
    let mut fundings = Vec::new();
    for channel in scene.channels().await.unwrap() {
        scene.force_close(&channel).await.unwrap();
        let funding = outpoint(&channel.funding_outpoint).unwrap();
        scene.unconfirmed_spender("our commitment", funding).await.unwrap();
        fundings.push(funding);
    }
    metric(&scene, "holdfast_claims_underfunded", |claims| claims == 2.0).await.unwrap();
    assert!(scene.utxos().await.unwrap().iter().all(|coin| coin.reserved), "the claims must bid all that we have");

    // The remedy of the alert: one more coin, which both closes have to share.
    let remedy = deposit(&scene, 200_000).await.unwrap();
    market.mine_with(&[scene.bitcoind().unconfirmed(remedy).await.unwrap()]).await.unwrap();
    for funding in fundings {
        mine_until_spent(&scene, &mut market, funding).await.unwrap();
    }
    metric(&scene, "holdfast_claims_underfunded", |claims| claims == 0.0).await.unwrap();
}
