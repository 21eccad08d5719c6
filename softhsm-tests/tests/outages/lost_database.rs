//! All of Postgres is lost, but there is a backup of the list of channels: our balances reach the wallet, to the
//! satoshi, also after takeovers, and also from channels that were closed before the loss.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
};

use anyhow::Result;
use bitcoin::{OutPoint, Transaction};
use holdfast_local::{Deployment, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    onchain::{outpoint, output_of},
};
use serde_json::Value;

use crate::money_on_chain::{LONGEST_EXPIRY, LONGEST_RECOVERY};

#[tokio::test(flavor = "multi_thread")]
async fn p6_our_balances_are_recovered_after_all_of_postgres_is_lost() {
    let scene = scene().await;
    let file = export(&scene);
    let before = scene.balance().await.unwrap();
    let with_alice = scene.channel_with(scene.alice()).await.unwrap();
    let with_bob = scene.channel_with(scene.bob()).await.unwrap();
    let fundings = fundings(&scene).await.unwrap();

    // Nothing is lost yet: the command names the channels, refuses them, and they still work.
    let refused = scene.cli(&["channel-backup", "recover", text(&file)]);
    assert_eq!(refused.status.code(), Some(65));
    assert_eq!(states(&json(&refused)), ["refused", "refused"]);
    assert!(
        said(&refused).contains(&with_alice.channel_id) && said(&refused).contains("the database has this channel")
    );
    scene.channels_usable(2).await.unwrap();
    scene.receive(scene.alice(), 1_000_000).await.unwrap();
    let before = v1::GetBalanceResponse { lightning_sat: before.lightning_sat + 1000, ..before };

    lose_everything(&scene).await;
    assert_eq!(scene.channels().await.unwrap().len(), 0);
    wrong_backups_are_refused(&scene, &file);
    an_unusable_entry_stops_no_other(&scene, &file);

    scene.ok(&["channel-backup", "recover", text(&file)]);
    scene.take_over().await.unwrap();
    let mut closings = Vec::new();
    for funding in fundings {
        closings.push(scene.unconfirmed_spender("the peer's commitment", funding).await.unwrap());
    }
    // Until the coins are in the wallet, a new backup lists these channels as well.
    assert_eq!(channels(&export_json(&scene)).len(), 2);

    // The peers' commitments are confirmed, and a reorganisation undoes that.
    scene.mine(3).await.unwrap();
    reach(&scene, &["closed", "closed"]).await;
    scene.bitcoind().reorganise(6).await.unwrap();
    scene.synced().await.unwrap();
    reach(&scene, &["taken-back", "taken-back"]).await;
    assert_eq!(scene.balance().await.unwrap().closing_sat, 0);
    scene.mine(1).await.unwrap();
    reach(&scene, &["closed", "closed"]).await;
    let closing_sat = scene.balance().await.unwrap().closing_sat;
    scene.mine(5).await.unwrap();
    reach_any(&scene, &["sweeping", "recovered"]).await;
    scene.take_over().await.unwrap();
    let recovered = async || {
        let states = states_now(&scene);
        Ok(Probe::when(states == ["recovered", "recovered"], (), || format!("{states:?}")))
    };
    scene.mine_until("both outputs to be swept", 1, LONGEST_RECOVERY, recovered).await.unwrap();
    scene.mine_until_swept(1, |balance| balance.onchain_confirmed_sat > 0).await.unwrap();

    // To the satoshi. We opened the channels, so we paid the fees of their commitments.
    let found: i64 = recoveries(&scene).iter().map(|channel| channel["recovered_sat"].as_i64().unwrap()).sum();
    assert_eq!(found + fee(&with_alice, &closings[0]) + fee(&with_bob, &closings[1]), before.lightning_sat);
    assert_eq!(found, closing_sat);
    let swept = scene.balance().await.unwrap();
    let fees = found - swept.onchain_confirmed_sat;
    assert!(fees < 5_000, "{fees} sat of fees");
    println!("{found} sat found, {fees} sat of fees");

    // Recovering again changes nothing. A rescan finds the coins that the wallet had before the loss.
    let again = scene.ok(&["channel-backup", "recover", text(&file)]);
    assert_eq!(states(&again), ["recovered", "recovered"]);
    assert_eq!(channels(&export_json(&scene)).len(), 0);
    scene.ok(&["wallet", "rescan", "0"]);
    let all = scene.balance().await.unwrap();
    assert_eq!(all.onchain_confirmed_sat, before.onchain_confirmed_sat + swept.onchain_confirmed_sat);
}

/// We force-close one channel, whose output is still delayed, and the peer closes the other. Then the database is lost.
#[tokio::test(flavor = "multi_thread")]
async fn p6_balances_of_channels_that_closed_before_the_loss_are_recovered_from_old_blocks() {
    let scene = scene().await;
    let (alice, bob) = (scene.alice(), scene.bob());
    let file = export(&scene);
    let before = scene.balance().await.unwrap();
    let with_alice = scene.channel_with(alice).await.unwrap();
    let with_bob = scene.channel_with(bob).await.unwrap();
    let fundings = fundings(&scene).await.unwrap();
    let opened = scene.bitcoind().height().await.unwrap();
    let node_id = scene.node_id().await.unwrap();

    let ours = scene.publish_commitment(alice).await.unwrap();
    scene.stop_replicas().unwrap();
    bob.close_channel(bob.channels()[0].user_channel_id, node_id, true).await.unwrap();
    let theirs = scene.unconfirmed_spender("bob's commitment", fundings[1]).await.unwrap();
    scene.bitcoind().mine(20).await.unwrap();
    scene.postgres().lose_database().await.unwrap();
    scene.start_replicas().await.unwrap();

    let from = opened.to_string();
    scene.ok(&["channel-backup", "recover", text(&file), "--from-height", &from]);
    reach_any(&scene, &["sweeping", "recovered"]).await;
    let recovered = async || {
        let states = states_now(&scene);
        Ok(Probe::when(states == ["recovered", "recovered"], (), || format!("{states:?}")))
    };
    scene.mine_until("both outputs to be swept", 8, LONGEST_RECOVERY, recovered).await.unwrap();

    scene.bitcoind().reorganise(6).await.unwrap();
    scene.synced().await.unwrap();
    scene.mine(8).await.unwrap();
    scene.mine_until("both outputs to be swept again", 8, LONGEST_RECOVERY, recovered).await.unwrap();
    scene.mine_until_swept(1, |balance| balance.onchain_confirmed_sat > 0).await.unwrap();
    let found: i64 = recoveries(&scene).iter().map(|channel| channel["recovered_sat"].as_i64().unwrap()).sum();
    assert_eq!(found + fee(&with_alice, &ours) + fee(&with_bob, &theirs), before.lightning_sat);
    // The lost wallet had already paid the fee of our commitment's child.
    assert!(found - scene.balance().await.unwrap().onchain_confirmed_sat < 5_000);
}

/// We force-close with an HTLC in each direction, and take ours back. Then the database is lost.
#[tokio::test(flavor = "multi_thread")]
async fn p6_an_htlc_that_we_took_back_before_the_loss_is_recovered() {
    let scene = scene().await;
    let (alice, file) = (scene.alice(), export(&scene));
    let with_alice = scene.channel_with(alice).await.unwrap();
    let invoice = scene.ok(&["invoice", "create", "20000sat", "--hold"]);
    alice.pay(invoice["invoice"].as_str().unwrap()).await.unwrap();
    let is_held = async || {
        let shown = scene.ok(&["invoice", "show", invoice["payment_hash"].as_str().unwrap()]);
        Ok(Probe::when(shown["state"] == "held", (), || shown.to_string()))
    };
    scene.wait_for("alice's payment", PROMPT, is_held).await.unwrap();
    let her_expiry = scene.channel_with(alice).await.unwrap().htlcs[0].expiry_height.unsigned_abs();
    let held = scene.hold_ours(alice, 100_000).await.unwrap();
    let from = scene.bitcoind().height().await.unwrap().to_string();
    // So that her HTLC stays undecided.
    alice.halt().await.unwrap();
    scene.force_close(&with_alice).await.unwrap();
    let funding = outpoint(&with_alice.funding_outpoint).unwrap();
    let ours = scene.unconfirmed_spender("our commitment", funding).await.unwrap();
    scene.confirm(&[ours.compute_txid()]).await.unwrap();
    let is_back = async || {
        let is_unspent = scene.bitcoind().is_unspent(output_of(&ours, held.amount_sat)).await?;
        Ok(Probe::when(!is_unspent, (), || "its output is unspent".into()))
    };
    scene.mine_until("our HTLC-timeout", 16, LONGEST_EXPIRY, is_back).await.unwrap();

    lose_everything(&scene).await;
    scene.ok(&["channel-backup", "recover", text(&file), "--from-height", &from]);
    let mine_until = async |state: &str, words: &str| {
        let reached = async || {
            let all = recoveries(&scene);
            let it = all.into_iter().find(|it| it["channel_id"] == with_alice.channel_id).unwrap();
            let is_there = it["state"] == state && it["detail"].as_str().is_some_and(|detail| detail.contains(words));
            Ok(Probe::when(is_there, it["recovered_sat"].as_i64().unwrap(), || it.to_string()))
        };
        scene.mine_until(&format!("the state {state}"), 16, LONGEST_RECOVERY, reached).await.unwrap()
    };
    mine_until("sweeping", "").await;
    scene.take_over().await.unwrap();
    let found = mine_until("closed", "undecided HTLCs: 1;").await;
    let balance_sat = ours.output.iter().map(|output| output.value.to_sat()).max().unwrap();
    assert_eq!(found.unsigned_abs(), balance_sat + held.amount_sat);
    alice.resume().await.unwrap();
    scene.mine((her_expiry + 1).saturating_sub(scene.bitcoind().height().await.unwrap())).await.unwrap();
    scene.see_spent("alice's claim", output_of(&ours, 20_000)).await.unwrap();
    assert_eq!(mine_until("recovered", "").await, found);

    scene.mine_until_swept(6, |_| true).await.unwrap();
    let (account, entries) = (format!("channel:{}", with_alice.channel_id), scene.entries().await.unwrap().0);
    let sum_sat = |kind| {
        let ours =
            entries.iter().filter(|it| it.kind() == kind && [&it.from_account, &it.to_account].contains(&&account));
        ours.map(|it| it.amount_msat.unsigned_abs() / 1000).sum::<u64>()
    };
    let claimed_sat = sum_sat(v1::LedgerEntryKind::Claim);
    // The lost node has swept its balance if the HTLC's expiry, which is random, came after the delay.
    assert!([held.amount_sat, held.amount_sat + balance_sat].contains(&claimed_sat), "{entries:#?}");
    assert_eq!(sum_sat(v1::LedgerEntryKind::Recovery), claimed_sat, "{entries:#?}");
}

/// The channel with alice has anchors, the one with bob has none. We have opened both.
async fn scene() -> Scene {
    let names = ["alice", "bob"];
    let builder = Deployment::builder().replicas(2).counterparties(&names).durable(false).without_anchors(&["bob"]);
    let scene = Scene::start(builder).await.unwrap().open_channels().await.unwrap();
    let (with_alice, with_bob) =
        (scene.channel_with(scene.alice()).await.unwrap(), scene.channel_with(scene.bob()).await.unwrap());
    assert_eq!(
        [with_alice.channel_type(), with_bob.channel_type()],
        [v1::ChannelType::Anchors, v1::ChannelType::StaticRemoteKey]
    );
    scene
}

async fn fundings(scene: &Scene) -> Result<[OutPoint; 2]> {
    let (with_alice, with_bob) = (scene.channel_with(scene.alice()).await?, scene.channel_with(scene.bob()).await?);
    Ok([outpoint(&with_alice.funding_outpoint)?, outpoint(&with_bob.funding_outpoint)?])
}

/// The fee of a commitment.
fn fee(channel: &v1::Channel, commitment: &Transaction) -> i64 {
    channel.capacity_sat - commitment.output.iter().map(|output| output.value.to_sat() as i64).sum::<i64>()
}

async fn lose_everything(scene: &Scene) {
    scene.stop_replicas().unwrap();
    scene.postgres().lose_database().await.unwrap();
    scene.start_replicas().await.unwrap();
}

fn wrong_backups_are_refused(scene: &Scene, file: &Path) {
    let backup = fs::read_to_string(file).unwrap();
    let wrong = file.with_extension("wrong");
    let parsed: Value = serde_json::from_str(&backup).unwrap();
    let change = |change: &dyn Fn(&mut Value)| {
        let mut changed = parsed.clone();
        change(&mut changed);
        changed.to_string()
    };
    for (content, says) in [
        (backup[1..].to_owned(), "not a channel backup"),
        (change(&|v| v["node_id"] = "02".repeat(33).into()), "recover it there"),
        (change(&|v| v["network"] = "bitcoin".into()), "this node is on regtest"),
    ] {
        fs::write(&wrong, content).unwrap();
        let output = scene.cli(&["channel-backup", "recover", text(&wrong)]);
        assert_eq!(output.status.code(), Some(65), "{says}: {}", said(&output));
        assert!(said(&output).contains(says), "{says}: {}", said(&output));
    }
    assert_eq!(states_now(scene), [""; 0]);
}

fn an_unusable_entry_stops_no_other(scene: &Scene, file: &Path) {
    let mut backup: Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
    backup["channels"][0]["capacity_sat"] = 0.into();
    let wrong = file.with_extension("wrong");
    fs::write(&wrong, backup.to_string()).unwrap();
    let output = scene.cli(&["channel-backup", "recover", text(&wrong)]);
    assert_eq!(output.status.code(), Some(65), "{}", said(&output));
    let skipped = &channels(&json(&output))[0];
    assert_eq!(skipped["state"], "refused");
    assert_eq!(skipped["channel_id"], backup["channels"][0]["channel_id"]);
    let begun = Vec::from_iter(recoveries(scene).iter().map(|recovery| recovery["channel_id"].clone()));
    assert_eq!(begun, [backup["channels"][1]["channel_id"].clone()]);
}

async fn reach(scene: &Scene, states: &[&str; 2]) {
    let reached = async || {
        let now = states_now(scene);
        Ok(Probe::when(now == states, (), || format!("{now:?}")))
    };
    scene.wait_for(&format!("{states:?}"), PROMPT, reached).await.unwrap();
}

async fn reach_any(scene: &Scene, any: &[&str]) {
    let reached = async || {
        let now = states_now(scene);
        Ok(Probe::when(now.len() == 2 && now.iter().all(|state| any.contains(&state.as_str())), (), || {
            format!("{now:?}")
        }))
    };
    scene.wait_for(&format!("one of {any:?} each"), PROMPT, reached).await.unwrap();
}

fn states_now(scene: &Scene) -> Vec<String> {
    let channels = recoveries(scene);
    channels.iter().map(|channel| channel["state"].as_str().unwrap().to_owned()).collect()
}

fn recoveries(scene: &Scene) -> Vec<Value> {
    channels(&scene.ok(&["channel-backup", "status"]))
}

fn states(answer: &Value) -> Vec<String> {
    channels(answer).iter().map(|channel| channel["state"].as_str().unwrap().to_owned()).collect()
}

fn channels(answer: &Value) -> Vec<Value> {
    answer["channels"].as_array().unwrap().clone()
}

fn export(scene: &Scene) -> PathBuf {
    let file = scene.folder().join("channels.json");
    let output = scene.cli(&["channel-backup", "export", "--out", text(&file)]);
    assert!(output.status.success(), "{}", said(&output));
    file
}

fn export_json(scene: &Scene) -> Value {
    scene.ok(&["channel-backup", "export"])
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", said(output)))
}

fn said(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}
