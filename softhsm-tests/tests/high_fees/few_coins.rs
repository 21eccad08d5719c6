//! The claims of HTLCs get their fees from a wallet with few coins.

use bitcoin::{Txid, consensus::encode::serialize_hex};
use holdfast_softhsm_tests::{
    Scene,
    onchain::{outpoint, output_of},
};
use serde_json::json;

use super::{CUSTOMER, builder, deposit, fund, metric};
use crate::money_on_chain::double_spends::{senders_address, spend};

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_claim_replaces_the_child_that_its_commitment_did_not_need() {
    let scene = one_channel_and_one_coin().await;
    scene.hold_ordered(scene.alice(), 50_000).await.unwrap();
    scene.alice().halt().await.unwrap();
    let channel = scene.channel_with(scene.alice()).await.unwrap();
    let coin = outpoint(&scene.utxos().await.unwrap()[0].outpoint).unwrap();
    pass_until(&scene, channel.htlcs[0].expiry_height.try_into().unwrap()).await;

    scene.force_close(&channel).await.unwrap();
    let child = scene.unconfirmed_spender("the anchor's child", coin).await.unwrap();
    let commitment = scene.bitcoind().unconfirmed(child.input[0].previous_output.txid).await.unwrap();
    let refused = scene.fails(&["wallet", "send", CUSTOMER, "100000sat"]);
    assert!(refused.contains("change-unconfirmed"), "{refused}");
    scene.bitcoind().rpc("generateblock", &[json!(CUSTOMER), json!([serialize_hex(&commitment)])]).await.unwrap();
    let claim = scene.unconfirmed_spender("the claim", output_of(&commitment, 50_000)).await.unwrap();
    assert!(claim.input.iter().any(|input| input.previous_output == coin));
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_more_claims_than_coins_are_all_funded_and_hold_up_no_withdrawal() {
    let scene = one_channel_and_one_coin().await;
    deposit(&scene, 50_000_000).await.unwrap();
    for amount_sat in 50_000..50_004 {
        scene.mine(1).await.unwrap();
        scene.hold_ordered(scene.alice(), amount_sat).await.unwrap();
    }
    scene.alice().halt().await.unwrap();
    let mut channel = scene.channel_with(scene.alice()).await.unwrap();
    let coins = scene.utxos().await.unwrap();
    let smaller = outpoint(&coins.iter().min_by_key(|coin| coin.amount_sat).unwrap().outpoint).unwrap();
    scene.force_close(&channel).await.unwrap();
    let child = scene.unconfirmed_spender("the anchor's child", smaller).await.unwrap();
    let commitment = scene.bitcoind().unconfirmed(child.input[0].previous_output.txid).await.unwrap();
    scene.bitcoind().mine(1).await.unwrap();

    channel.htlcs.sort_by_key(|htlc| htlc.expiry_height);
    for htlc in &channel.htlcs {
        pass_until(&scene, htlc.expiry_height.try_into().unwrap()).await;
        let output = output_of(&commitment, (htlc.amount_msat / 1000).try_into().unwrap());
        scene.unconfirmed_spender("a claim", output).await.unwrap();
    }
    metric(&scene, "holdfast_claims_underfunded", |claims| claims == 0.0).await.unwrap();
    let sent = scene.ok(&["wallet", "send", CUSTOMER, "50000000sat"]);
    scene.unconfirmed(sent["txid"].as_str().unwrap().parse().unwrap()).await.unwrap();

    scene.mine(1).await.unwrap();
    a_bump_outbids_a_payee_who_fills_the_cluster(&scene).await;
}

async fn a_bump_outbids_a_payee_who_fills_the_cluster(scene: &Scene) {
    let send = |address: &str, amount: &str, key: &str| -> Txid {
        let sent = scene.ok(&["wallet", "send", address, amount, "--idempotency-key", key]);
        sent["txid"].as_str().unwrap().parse().unwrap()
    };
    // This takes both large coins, so later withdrawals need its change.
    let payee = senders_address();
    let mut last = scene.unconfirmed(send(&payee.to_string(), "60000000sat", "first")).await.unwrap();
    for sat in (0..64).map(|hops| 60_000_000 - hops * 1000) {
        last = spend((output_of(&last, sat), sat), &payee, 1000);
        if scene.bitcoind().rpc("sendrawtransaction", &[json!(serialize_hex(&last))]).await.is_err() {
            break;
        }
    }
    // Bitcoin Core before 31 takes one more child.
    scene.cli(&["wallet", "send", CUSTOMER, "10000000sat"]);
    let refused = scene.fails(&["wallet", "send", CUSTOMER, "11000000sat", "--idempotency-key", "next"]);
    assert!(refused.contains("change-unconfirmed"), "{refused}");
    let command = refused.split('`').nth(1).unwrap().replace("RATE", "100");
    let bumped = scene.ok(&command.split(' ').skip(1).collect::<Vec<_>>());
    let replacement = scene.unconfirmed(bumped["txid"].as_str().unwrap().parse().unwrap()).await.unwrap();
    assert_eq!(send(&payee.to_string(), "60000000sat", "first"), replacement.compute_txid());
    scene.mine(1).await.unwrap();
    scene.unconfirmed(send(CUSTOMER, "11000000sat", "next")).await.unwrap();
}

async fn one_channel_and_one_coin() -> Scene {
    let builder = builder(&["alice"]).replicas(1).node_tables("[wallet]\nreserve_per_channel_sat = 0\n");
    let scene = Scene::start(builder).await.unwrap();
    deposit(&scene, 100_000_000).await.unwrap();
    fund(&scene, scene.alice()).await.unwrap();
    scene.mine(1).await.unwrap();
    scene.open_channel_to(scene.alice(), 5_000_000).await.unwrap();
    scene
}

/// Mines empty blocks up to this height.
async fn pass_until(scene: &Scene, height: u32) {
    scene.bitcoind().mine_empty(height - scene.bitcoind().height().await.unwrap()).await.unwrap();
    scene.synced().await.unwrap();
}
