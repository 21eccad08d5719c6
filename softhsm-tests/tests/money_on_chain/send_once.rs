//! The wallet sends once for each idempotency key, and broadcasts a transaction only after it is committed, even if the
//! leader dies in between.

use std::process::Child;

use anyhow::Result;
use bitcoin::{Amount, Txid};
use holdfast_local::{Deployment, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, cli::answer, onchain::mempool};
use serde_json::Value;

const KEY: &str = "rent-april";

async fn funded() -> Scene {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder).await.unwrap();
    scene.fund_all(3, Amount::from_sat(1_000_000)).await.unwrap();
    scene
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_coins_are_sent_once_per_idempotency_key_even_across_a_takeover() {
    let scene = funded().await;
    let (to, other) = (address(&scene).await, address(&scene).await);
    let send = |address: &str, amount: &str| answer(begin(&scene, address, amount));

    let first = send(&to, "200000sat").unwrap();
    assert_eq!(send(&to, "200000sat").unwrap(), first, "a repeated call must return the same transaction");
    for (address, amount) in [(&to, "200001sat"), (&other, "200000sat")] {
        let refused = send(address, amount).unwrap_err().to_string();
        assert!(refused.contains("used for another request"), "{refused}");
    }
    // Lightning payments use the same keys.
    let invoice = scene.alice().invoice(1000, "not this").await.unwrap();
    let pay = ["pay", invoice.as_str(), "--idempotency-key", KEY];
    let refused = scene.fails(&pay);
    assert!(refused.contains("used for another request"), "{refused}");
    is_broadcast_alone(&scene, txid(&first)).await;

    scene.take_over().await.unwrap();
    assert_eq!(send(&to, "200000sat").unwrap(), first, "the next leader must return the same transaction");
    is_broadcast_alone(&scene, txid(&first)).await;
    // If the network has lost the transaction, a repeated call broadcasts it again.
    scene.bitcoind().forget_mempool().await.unwrap();
    scene
        .wait_for("the transaction again", PROMPT, async || {
            send(&to, "200000sat")?;
            Ok(Probe::when(mempool(scene.bitcoind()).await?.len() == 1, (), || "the mempool is empty".into()))
        })
        .await
        .unwrap();
    scene.mine(1).await.unwrap();
    assert_eq!(send(&to, "200000sat").unwrap(), first, "also after it is confirmed");
    assert_eq!(waiting(&scene).await, []);
    let spent = 200_000 + first["fee_sat"].as_i64().unwrap();
    assert_eq!(scene.balance().await.unwrap().onchain_confirmed_sat, 3_000_000 - spent);
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_repeated_send_returns_the_transaction_with_the_raised_fee() {
    let scene = funded().await;
    let to = address(&scene).await;
    let send = || answer(begin(&scene, &to, "200000sat")).unwrap();
    let bump = |txid: Txid, rate: &str| scene.ok(&["wallet", "bump", &txid.to_string(), "--fee-rate", rate]);
    let first = send();
    let raised = bump(txid(&first), "10");
    let stands = |answer: &Value, now: &Value| {
        assert_eq!((&answer["txid"], &answer["fee_sat"]), (&now["txid"], &now["fee_sat"]), "{answer}");
        assert_eq!(answer["first_txid"], first["txid"]);
        assert_eq!(answer["amount_sat"], 200_000);
    };
    stands(&send(), &raised);
    scene.take_over().await.unwrap();
    let again = bump(txid(&raised), "20");
    stands(&send(), &again);
    is_broadcast_alone(&scene, txid(&again)).await;
    scene.take_over().await.unwrap();
    scene.mine(1).await.unwrap();
    stands(&send(), &again);
    assert_eq!(waiting(&scene).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_send_is_broadcast_only_after_its_commit() {
    let scene = funded().await;
    let to = address(&scene).await;
    let mut postgres = scene.postgres().client().await.unwrap();

    // This row stops the commit with the key. The leader builds and signs the transaction, and keeps it in its wallet.
    let held = postgres.transaction().await.unwrap();
    let same_key = "INSERT INTO holdfast.payment_keys (key, request, payment_id) VALUES ($1, sha256(''), sha256(''))";
    held.execute(same_key, &[&KEY]).await.unwrap();
    let mut waiting_send = begin(&scene, &to, "60000sat");
    let lost = built(&scene).await.unwrap();
    // At each block, the wallet broadcasts its unconfirmed transactions again. This one must wait for its commit.
    scene.bitcoind().mine(1).await.unwrap();
    let height = scene.bitcoind().height().await.unwrap();
    scene
        .wait_for("the leader to see the block", PROMPT, async || {
            let (_, mut client) = scene.leader().await?;
            let info = client.get_info(v1::GetInfoRequest {}).await?.into_inner();
            Ok(Probe::when(info.block_height.unsigned_abs() == height, (), || format!("{info:?}")))
        })
        .await
        .unwrap();
    assert_eq!(waiting(&scene).await, [], "the transaction was broadcast before its commit");

    // The leader dies, and the next one does not know the transaction. The signature has used up the order, and there is
    // no allowance. So the repeated call needs the same coin, although another withdrawal comes first.
    waiting_send.kill().unwrap();
    waiting_send.wait().unwrap();
    let (leader, _) = scene.leader().await.unwrap();
    leader.kill().unwrap();
    // Postgres would still finish the waiting commit, until the next leader has ended that session.
    scene.leader().await.unwrap();
    held.rollback().await.unwrap();
    let other = scene.ok(&["wallet", "send", &address(&scene).await, "60000sat", "--fee-rate", "2"]);
    is_broadcast_alone(&scene, txid(&other)).await;
    scene.mine(1).await.unwrap();
    let sent = answer(begin(&scene, &to, "60000sat")).unwrap();
    is_broadcast_alone(&scene, txid(&sent)).await;
    assert_eq!(answer(begin(&scene, &to, "60000sat")).unwrap(), sent);
    leader.start().await.unwrap();
    scene.mine(1).await.unwrap();
    assert_eq!(waiting(&scene).await, []);
    println!("{lost} was never committed or broadcast; {} was sent instead", txid(&sent));
    let spent = 120_000 + sent["fee_sat"].as_i64().unwrap() + other["fee_sat"].as_i64().unwrap();
    assert_eq!(scene.balance().await.unwrap().onchain_confirmed_sat, 3_000_000 - spent);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_send_leaves_no_order_at_the_signers_and_can_be_repeated() {
    let scene = funded().await;
    let payees = [address(&scene).await, address(&scene).await];
    let [first, second] = payees.each_ref().map(|address| format!("{address}=60000sat"));
    let send = |rate| ["wallet", "send-many", &first, &second, "--fee-rate", rate, "--idempotency-key", KEY];
    let refused = scene.fails(&send("1500"));
    assert!(refused.contains("onchain-fee"), "{refused}");

    let (_, mut client) = scene.leader().await.unwrap();
    for address in payees {
        let without_order = v1::SendCoinsRequest { address, amount_sat: Some(60_000), ..Default::default() };
        let refused = client.send_coins(without_order).await.unwrap_err();
        assert!(refused.message().contains("nobody has ordered"), "{refused}");
    }
    is_broadcast_alone(&scene, txid(&scene.ok(&send("2")))).await;
}

async fn address(scene: &Scene) -> String {
    scene.alice().new_address().await.unwrap().to_string()
}

/// Waits until the leader's wallet has an unconfirmed transaction, and returns its id.
async fn built(scene: &Scene) -> Result<Txid> {
    scene
        .wait_for("the transaction in the leader's wallet", PROMPT, async || {
            let coins = scene.utxos().await?;
            let change = coins.iter().find(|coin| coin.change && coin.block_height.is_none());
            Ok(match change.and_then(|coin| coin.outpoint.split(':').next()?.parse().ok()) {
                Some(txid) => Probe::Ready(txid),
                None => Probe::Waiting(format!("{} coins", coins.len())),
            })
        })
        .await
}

/// The node answers after the commit, and may reach bitcoind only later.
async fn is_broadcast_alone(scene: &Scene, txid: Txid) {
    let has_arrived = async || scene.bitcoind().unconfirmed(txid).await.map(Probe::Ready);
    scene.wait_for("the broadcast", PROMPT, has_arrived).await.unwrap();
    assert_eq!(waiting(scene).await, [txid]);
}

async fn waiting(scene: &Scene) -> Vec<Txid> {
    mempool(scene.bitcoind()).await.unwrap().iter().map(|tx| tx.compute_txid()).collect()
}

fn txid(sent: &Value) -> Txid {
    sent["txid"].as_str().unwrap().parse().unwrap()
}

fn begin(scene: &Scene, address: &str, amount: &str) -> Child {
    scene.begin(&["wallet", "send", address, amount, "--fee-rate", "2", "--idempotency-key", KEY]).unwrap()
}
