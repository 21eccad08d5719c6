//! The wallet sends once for each idempotency key, and broadcasts a transaction only after it is committed, even if the
//! leader dies in between.

use std::process::Child;

use anyhow::Result;
use bitcoin::{Amount, Txid};
use holdfast_local::{Deployment, Probe, fresh_key};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    cli::answer,
    coins::scan,
    onchain::{mempool, outpoint},
};
use serde_json::{Value, json};
use tonic::Code;

use super::double_spends::senders_address;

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
            Ok(Probe::when(scene.bitcoind().mempool().await?.contains(&txid(&first)), (), || "it is missing".into()))
        })
        .await
        .unwrap();
    is_broadcast_alone(&scene, txid(&first)).await;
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
async fn p2_p5_a_signed_send_is_broadcast_after_its_commit_by_the_next_leader_even_after_a_pause() {
    let scene = funded().await;
    let to = address(&scene).await;
    let signed = crash_after_the_signature(&scene, &to).await;
    scene.order_signer(scene.signer(), &["pause"]).unwrap();
    scene.start_replicas().await.unwrap();

    // The signers refuse now, but they have counted it. So nobody may hear that it has failed.
    let (_, mut client) = scene.leader().await.unwrap();
    let repeat = v1::SendCoinsRequest {
        address: to.clone(),
        amount_sat: Some(60_000),
        idempotency_key: KEY.into(),
        ..Default::default()
    };
    let repeated = client.send_coins(repeat).await.unwrap_err();
    let cancelled = client.cancel_withdrawal(v1::CancelWithdrawalRequest { idempotency_key: KEY.into() }).await;
    for status in [repeated, cancelled.unwrap_err()] {
        assert!(status.code() == Code::Unavailable && status.message().contains("is pending"), "{status}");
    }
    assert_eq!(scene.balance().await.unwrap().onchain_spendable_sat, 2_000_000);

    scene.order_signer(scene.signer(), &["resume"]).unwrap();
    is_broadcast_alone(&scene, signed).await;
    is_paid_once(&scene, &to).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_send_that_version_0_6_has_signed_and_discarded_is_paid_from_its_tied_coin() {
    let scene = funded().await;
    let to = address(&scene).await;
    crash_after_the_signature(&scene, &to).await;
    // That version leaves the signers' record, and a note of its own that expires after a day.
    let as_before =
        "UPDATE holdfast.kv SET primary_namespace = 'unsent-withdrawals' WHERE primary_namespace = 'pending-sends'";
    assert_eq!(scene.postgres().client().await.unwrap().execute(as_before, &[]).await.unwrap(), 1);
    scene.start_replicas().await.unwrap();
    // The wallet would prefer this coin, for which the signers have neither an order nor an allowance.
    scene.fund_all(1, Amount::from_sat(200_000)).await.unwrap();
    is_paid_once(&scene, &to).await;
}

/// Repeats the send of [`crash_after_the_signature`].
async fn is_paid_once(scene: &Scene, to: &str) {
    let sent = answer(begin(scene, to, "60000sat")).unwrap();
    is_broadcast_alone(scene, txid(&sent)).await;
    scene.mine(1).await.unwrap();
    assert_eq!(answer(begin(scene, to, "60000sat")).unwrap(), sent);
    assert_eq!(waiting(scene).await, []);
    let found = scan(scene.bitcoind(), json!([format!("addr({to})")])).await;
    assert_eq!(found.unwrap()["total_amount"], 0.0006);
}

/// Kills all replicas between the signature of a send and its commit. Returns its txid.
async fn crash_after_the_signature(scene: &Scene, to: &str) -> Txid {
    let mut postgres = scene.postgres().client().await.unwrap();

    // This row stops the commit with the key. The leader builds and signs the transaction, and keeps it in its wallet.
    let held = postgres.transaction().await.unwrap();
    let same_key = "INSERT INTO holdfast.payment_keys (key, request, payment_id) VALUES ($1, sha256(''), sha256(''))";
    held.execute(same_key, &[&KEY]).await.unwrap();
    let mut waiting_send = begin(scene, to, "60000sat");
    let signed = built(scene).await.unwrap();
    // At each block, the wallet broadcasts its unconfirmed transactions again. This one must wait for its commit.
    // No block is done while the commit waits. But the leader turns to a block only after its work for the one before.
    for _ in 0..2 {
        scene.bitcoind().mine_empty(1).await.unwrap();
        let height = scene.bitcoind().height().await.unwrap();
        let has_seen = async || {
            let info = scene.info().await?;
            Ok(Probe::when(info.block_height.unsigned_abs() == height, (), || format!("{info:?}")))
        };
        scene.wait_for("the leader to see the block", PROMPT, has_seen).await.unwrap();
    }

    waiting_send.kill().unwrap();
    waiting_send.wait().unwrap();
    let (leader, _) = scene.leader().await.unwrap();
    // The standby goes first, so that it does not take over.
    let standbys = scene.replicas().iter().filter(|replica| !std::ptr::eq(*replica, leader));
    standbys.chain([leader]).for_each(|replica| replica.kill().unwrap());
    // Postgres would still finish the waiting commit.
    let end = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))";
    held.execute(end, &[]).await.unwrap();
    held.rollback().await.unwrap();
    assert_eq!(waiting(scene).await, [], "the transaction was broadcast before its commit");
    signed
}

#[tokio::test(flavor = "multi_thread")]
async fn the_descendants_of_an_original_resume_if_it_confirms_instead_of_their_merge() {
    let scene = funded().await;
    let to = address(&scene).await;
    // The first takes all three coins, so the others need its change.
    let requests = [("a", 2_100_000), ("b", 50_000), ("c", 50_000)];
    let send_all = || {
        requests.map(|(key, sat)| {
            let amount = format!("{sat}sat");
            let sent = scene.ok(&["wallet", "send", &to, &amount, "--fee-rate", "2", "--idempotency-key", key]);
            assert_eq!(sent["amount_sat"], sat);
            sent
        })
    };
    let txids = || send_all().each_ref().map(txid);
    let merge = |txid: Txid| scene.ok(&["wallet", "bump", &txid.to_string(), "--fee-rate", "20", "--chain"]);
    let originals = send_all();
    let [a, b, c] = originals.each_ref().map(txid);
    assert!(scene.fails(&["wallet", "bump", &b.to_string(), "--fee-rate", "20"]).contains("--chain"));
    let merged = merge(b);
    assert_eq!(merged["replaced_txids"].as_array().unwrap().len(), 3);
    let raised = txid(&scene.ok(&["wallet", "bump", &txid(&merged).to_string(), "--fee-rate", "30"]));
    is_broadcast_alone(&scene, raised).await;
    assert_eq!(txids(), [raised; 3]);

    scene.take_over().await.unwrap();
    scene
        .bitcoind()
        .rpc("generateblock", &[json!(senders_address()), json!([originals[0]["transaction"]])])
        .await
        .unwrap();
    scene.unconfirmed(c).await.unwrap();
    assert_eq!(txids(), [a, b, c]);
    let rest = txid(&merge(c));
    is_broadcast_alone(&scene, rest).await;
    scene.mine(6).await.unwrap();
    assert_eq!(txids(), [a, rest, rest]);
    assert!(scene.balance().await.unwrap().failed_send_txids.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_channel_waits_for_the_change_of_a_withdrawal() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    scene.fund_all(1, Amount::from_sat(50_000_000)).await?;
    let withdrawal = txid(&answer(begin(&scene, &address(&scene).await, "1000000sat"))?);
    let peer = format!("{}@{}", scene.alice().node_id(), scene.alice().address());
    let open = ["channel", "open", &peer, "5000000sat"];
    let refused = scene.fails(&open);
    assert!(refused.contains("change-unconfirmed") && refused.contains("the next block"), "{refused}");
    scene.confirm(&[withdrawal]).await?;
    scene.ok(&open);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn fundings_consolidations_batches_and_quotes_ask_bitcoind_first() {
    let scene = funded().await;
    scene.fund_all(10, Amount::from_sat(1_000_000)).await.unwrap();
    scene.fund_all(1, Amount::from_sat(50_000_000)).await.unwrap();
    let to = address(&scene).await;
    let dropped = txid(&answer(begin(&scene, &to, "20000000sat")).unwrap());
    is_broadcast_alone(&scene, dropped).await;
    scene.bitcoind().reconfigure(&["minrelaytxfee=0.0001"]).await.unwrap();
    // A new leader reads the mempool's floor at once. Alice would refuse a channel whose commitment pays less.
    scene.restart_replicas().await.unwrap();
    let is_listed = async || {
        let listed = scene.balance().await?.dropped_send_txids;
        Ok(Probe::when(listed == [dropped.to_string()], (), || format!("{listed:?}")))
    };
    scene.wait_for("the dropped withdrawal", PROMPT, is_listed).await.unwrap();

    let peer = format!("{}@{}", scene.alice().node_id(), scene.alice().address());
    let payouts = [to, address(&scene).await].map(|address| format!("{address}=2500000sat"));
    let open = ["channel", "open", &peer, "5000000sat"];
    let batch = |verb| ["wallet", verb, &payouts[0], &payouts[1]];
    let signatures = || scene.journal().unwrap().iter().filter(|it| it["call"] == "sign-wallet-psbt").count();
    for command in [&open[..], &batch("send-many"), &["wallet", "consolidate"]] {
        let refused = scene.fails(&[command, &["--fee-rate", "5"]].concat());
        assert!(refused.contains("bitcoind would reject it") && refused.contains("a higher fee rate"), "{refused}");
    }
    assert_eq!(signatures(), 1);

    // The dropped change would save each of them five inputs.
    let [quote, sent, opened] = [batch("quote"), batch("send-many"), open]
        .map(|command| scene.ok(&[&command[..], &["--fee-rate", "30"]].concat()));
    assert_eq!(quote["fee_sat"], sent["fee_sat"]);
    let funding = outpoint(opened["funding_outpoint"].as_str().unwrap()).unwrap().txid;
    for txid in [txid(&sent), funding] {
        scene.unconfirmed(txid).await.unwrap();
    }
    assert_eq!(waiting(&scene).await.len(), 2);

    scene.bitcoind().reconfigure(&["minrelaytxfee=0.0004"]).await.unwrap();
    let is_listed = async || {
        let listed = scene.balance().await?.dropped_send_txids;
        Ok(Probe::when(listed.contains(&funding.to_string()), (), || format!("{listed:?}")))
    };
    scene.wait_for("the dropped funding", PROMPT, is_listed).await.unwrap();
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
        let without_order = v1::SendCoinsRequest {
            address,
            amount_sat: Some(60_000),
            idempotency_key: fresh_key(),
            ..Default::default()
        };
        let refused = client.send_coins(without_order).await.unwrap_err();
        assert!(refused.message().contains("no order covers"), "{refused}");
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
    scene.unconfirmed(txid).await.unwrap();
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
