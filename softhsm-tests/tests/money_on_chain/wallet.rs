//! The wallet as an operator uses it, with the `holdfast` command: sending, raising fees, labels, the reserve, and a
//! rescan.

use bitcoin::{Amount, Transaction};
use holdfast_local::Deployment;
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    Scene,
    onchain::{mempool, outpoint},
};

const COIN_SAT: i64 = 2_000_000;
/// The default reserve for one channel.
const RESERVE_SAT: i64 = 329_400;

#[tokio::test(flavor = "multi_thread")]
async fn p2_p4_the_wallet_sends_bumps_labels_and_keeps_its_reserve() {
    let scene =
        Scene::start(Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false)).await.unwrap();
    let alice = scene.alice();
    scene.fund_all(3, Amount::from_sat(COIN_SAT as u64)).await.unwrap();

    // Bitcoin Core derives the same addresses from the descriptors.
    let addresses = scene.ok(&["wallet", "addresses"]);
    assert_eq!(addresses["addresses"].as_array().unwrap().len(), 3);
    let descriptors = scene.ok(&["wallet", "descriptors"]);
    let last = addresses["addresses"][0].clone();
    let range = serde_json::json!([last["index"], last["index"]]);
    let derived = scene.bitcoind().rpc("deriveaddresses", &[descriptors["receive"].clone(), range]).await.unwrap();
    assert_eq!(derived[0], last["address"]);

    // Pay with a chosen coin. The next leader knows the transaction.
    let coins = scene.utxos().await.unwrap();
    assert!(coins.len() == 3 && coins.iter().all(|coin| coin.amount_sat == COIN_SAT && coin.block_height.is_some()));
    let chosen = coins[1].outpoint.clone();
    let to = alice.new_address().await.unwrap();
    let sent = scene.ok(&[
        "wallet",
        "send",
        &to.to_string(),
        "200000sat",
        "--fee-rate",
        "2",
        "--utxo",
        &chosen,
        "--label",
        "to alice",
    ]);
    let first = broadcast(&scene, &sent["txid"]).await;
    assert_eq!(first.input.iter().map(|input| input.previous_output).collect::<Vec<_>>(), [outpoint(&chosen).unwrap()]);
    scene.take_over().await.unwrap();
    let change = scene.utxos().await.unwrap().into_iter().find(|coin| coin.change).unwrap();
    assert_eq!((change.label.as_str(), change.block_height), ("to alice", None));
    assert_eq!(change.amount_sat + 200_000 + sent["fee_sat"].as_i64().unwrap(), COIN_SAT);

    // Raise the fee by replacement.
    let bumped = scene.ok(&["wallet", "bump", sent["txid"].as_str().unwrap(), "--fee-rate", "10"]);
    assert_eq!(bumped["replacement"], true);
    let second = broadcast(&scene, &bumped["txid"]).await;
    assert_eq!(second.input[0].previous_output, first.input[0].previous_output);
    let fee = COIN_SAT - second.output.iter().map(|output| output.value.to_sat() as i64).sum::<i64>();
    assert_eq!(bumped["fee_sat"], fee);
    let weight = second.weight().to_wu() as i64;
    assert!(4 * fee >= 10 * weight && 4 * fee < 11 * weight, "{fee} sat for {weight} WU");
    assert!(second.output.iter().any(|output| output.value.to_sat() == 200_000));
    assert!(!scene.bitcoind().mempool().await.unwrap().contains(&first.compute_txid()));
    scene.mine(1).await.unwrap();
    assert_eq!(scene.balance().await.unwrap().onchain_confirmed_sat, 3 * COIN_SAT - 200_000 - fee);

    // A funding transaction cannot be replaced, because the channel refers to its txid. A child pays for it.
    let (_, mut client) = scene.leader().await.unwrap();
    let request = v1::OpenChannelRequest {
        node_id: alice.node_id().to_string(),
        address: alice.address(),
        capacity_sat: 500_000,
        ..Default::default()
    };
    let opened = client.open_channel(request).await.unwrap().into_inner();
    let funding = scene.unconfirmed(outpoint(&opened.funding_outpoint).unwrap().txid).await.unwrap();
    let child = scene.ok(&["wallet", "bump", &funding.compute_txid().to_string(), "--fee-rate", "20"]);
    assert_eq!(child["replacement"], false);
    let child = broadcast(&scene, &child["txid"]).await;
    assert_eq!(child.input[0].previous_output.txid, funding.compute_txid());
    let again = scene.ok(&["wallet", "bump", &funding.compute_txid().to_string(), "--fee-rate", "40"]);
    assert_eq!(broadcast(&scene, &again["txid"]).await.input[0].previous_output, child.input[0].previous_output);
    assert_eq!(mempool(scene.bitcoind()).await.unwrap().len(), 2);
    scene.mine(6).await.unwrap();
    scene.channels_usable(1).await.unwrap();

    // If the signer refuses, the error names its rule, and the coins are free again.
    let refused = scene.fails(&["wallet", "send", &to.to_string(), "1000sat", "--fee-rate", "2000"]);
    assert!(refused.contains("onchain-fee"), "{refused}");
    let refused = scene.fails(&["channel", "open", &alice.node_id().to_string(), "100000sat", "--fee-rate", "2000"]);
    assert!(refused.contains("onchain-fee"), "{refused}");
    assert!(scene.utxos().await.unwrap().iter().all(|coin| !coin.reserved));
    assert_eq!(scene.balance().await.unwrap().closing_sat, 0, "a channel that was never funded holds nothing");

    // The open channel has a reserve, which no payment, no new channel and no `send-all` may spend.
    let balance = scene.balance().await.unwrap();
    assert_eq!(balance.onchain_reserve_sat, RESERVE_SAT);
    let too_much = format!("{}sat", balance.onchain_spendable_sat - 5_000);
    let refused = scene.fails(&["wallet", "send", &to.to_string(), &too_much]);
    assert!(refused.contains("keeps"), "{refused}");
    let too_much = balance.onchain_spendable_sat - RESERVE_SAT - 5_000;
    let refused = scene.fails(&["channel", "open", &alice.node_id().to_string(), &format!("{too_much}sat")]);
    assert!(refused.contains("reserve"), "{refused}");
    let all = scene.ok(&["wallet", "send-all", &to.to_string(), "--fee-rate", "1.5"]);
    let tx = broadcast(&scene, &all["txid"]).await;
    assert_eq!(tx.output.len(), 1);
    let left = scene.utxos().await.unwrap();
    assert!(matches!(&left[..], [coin] if coin.amount_sat == RESERVE_SAT && coin.block_height.is_some()), "{left:?}");
    // A higher fee reduces the amount.
    let bumped = scene.ok(&["wallet", "bump", all["txid"].as_str().unwrap(), "--fee-rate", "7.25"]);
    let again = broadcast(&scene, &bumped["txid"]).await;
    let paid = |tx: &Transaction| tx.output.iter().map(|output| output.value.to_sat()).max().unwrap();
    let extra = bumped["fee_sat"].as_u64().unwrap() - all["fee_sat"].as_u64().unwrap();
    assert_eq!(paid(&again) + extra, paid(&tx));
    scene.mine(1).await.unwrap();
    assert_eq!(scene.balance().await.unwrap().onchain_confirmed_sat, RESERVE_SAT);

    // Labels survive a takeover, and a rescan finds nothing new.
    scene.ok(&["wallet", "label", last["address"].as_str().unwrap(), "the faucet"]);
    scene.take_over().await.unwrap();
    let labels = scene.ok(&["wallet", "labels"]).to_string();
    assert!(labels.contains("the faucet") && labels.contains("to alice"), "{labels}");
    let scanned = scene.ok(&["wallet", "rescan", "1"]);
    assert_eq!(scanned["txids"], serde_json::json!([]));
    assert_eq!(scanned["to_height"], scene.bitcoind().height().await.unwrap());
}

/// Waits until the mempool has this transaction, and returns it.
async fn broadcast(scene: &Scene, txid: &serde_json::Value) -> Transaction {
    scene.unconfirmed(txid.as_str().unwrap().parse().unwrap()).await.unwrap()
}
