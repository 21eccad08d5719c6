//! Channels, closes and withdrawals whose fee rates come from before a spike.

use holdfast_local::{Probe, market::Market};
use holdfast_softhsm_tests::{Scene, onchain::outpoint};

use super::{CUSTOMER, builder, deposit, fund, knows_price, mine_until, mine_until_spent};

/// LDK closes a channel whose rate is below our demand for 144 blocks.
#[tokio::test(flavor = "multi_thread")]
async fn p7_a_day_of_full_mempools_closes_no_channel_and_loses_no_transaction() {
    let scene = Scene::start(builder(&["alice", "bob"])).await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    deposit(&scene, 100_000_000).await.unwrap();
    for peer in [alice, bob] {
        fund(&scene, peer).await.unwrap();
    }
    scene.mine(1).await.unwrap();
    scene.open_channel_to(alice, 1_000_000).await.unwrap();
    let ours = scene.channel_with(alice).await.unwrap();
    scene.open_channel_from(bob, 1_000_000).await.unwrap();
    scene.open_channel_from(alice, 20_000).await.unwrap();
    let mut market = Market::open(&scene, 1).await.unwrap();
    scene.synced().await.unwrap();
    scene.ok(&["channel", "close", &ours.channel_id]);
    let funding = outpoint(&ours.funding_outpoint).unwrap();
    let close = scene.unconfirmed_spender("the close", funding).await.unwrap().compute_txid();
    // So that they do not raise the rates of their channels.
    alice.halt().await.unwrap();
    bob.halt().await.unwrap();

    market.spike(500, 30).await.unwrap();
    assert!(!scene.bitcoind().mempool().await.unwrap().contains(&close), "the mempool must evict the close");
    market.settle().await.unwrap();
    knows_price(&scene, 500.0).await.unwrap();
    market.pass(150).await.unwrap();
    scene.synced().await.unwrap();
    assert_eq!(scene.channels().await.unwrap().len(), 2, "the peers' channels must stay open");

    // The operator wants the money of the close now, and the blocks are as full as they can be.
    market.full_blocks(true);
    let bump = ["wallet", "bump", &close.to_string(), "--fee-rate", "510"];
    // The child alone then pays more than the signers' 1000 sat/vB, so the operator runs the command that the refusal names.
    scene.follow_refusal(&bump);
    scene.ok(&bump);
    scene.unconfirmed_spender("the close with its child", funding).await.unwrap();
    mine_until_spent(&scene, &mut market, funding).await.unwrap();
    let tip = scene.bitcoind().block(scene.bitcoind().height().await.unwrap()).await.unwrap();
    assert!(tip.weight().to_wu() > 3_900_000, "{}", tip.weight());
    assert_eq!(scene.balance().await.unwrap().closing_sat, 0, "the wallet counts this money already");
    market.full_blocks(false);

    // Withdrawals pay the market's rate, also when bitcoind has lost its estimates and only the full block shows it.
    market.before_restart().await.unwrap();
    scene.bitcoind().stop().unwrap();
    scene.bitcoind().forget_market().unwrap();
    scene.bitcoind().start().await.unwrap();
    scene.take_over().await.unwrap();
    scene.restart_replicas().await.unwrap();
    knows_price(&scene, 500.0).await.unwrap();
    let sent = scene.ok(&["wallet", "send", CUSTOMER, "100000sat"]);
    assert!(sent["fee_sat"].as_u64().unwrap() > 140 * 490, "{sent}");

    market.calm(1).await.unwrap();
    let confirmed = async || {
        let balance = scene.balance().await?;
        Ok(Probe::when(balance.onchain_pending_sat == 0, (), || format!("{balance:?}")))
    };
    mine_until(&scene, &mut market, "the withdrawal to confirm", confirmed).await.unwrap();
    for peer in [alice, bob] {
        peer.resume().await.unwrap();
    }
    scene.synced().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    scene.receive(bob, 1_000_000).await.unwrap();
}
