//! Today's programs open everything that a release has stored.

use std::{fs, time::SystemTime};

use bitcoin::{Block, consensus::encode::deserialize_hex};
use holdfast_local::{Outcome, Probe, programs::Programs};
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::lightning_types::payment::PaymentHash;
use serde_json::{Value, json};

use crate::upgrades::{
    compare::compare,
    fixture::{self, HELD_MSAT, INBOUND, OUTBOUND, ok, run},
    key_files,
};

/// Schema 9, guard format 1, and version 1 of the sealed seed, the shares and the channel backup.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_88b5f24_continues() {
    continues("88b5f24").await;
}

/// Schema 15 and guard format 3.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_a27aec8_continues() {
    continues("a27aec8").await;
}

/// With a ledger and a gateway.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_d57b3a5_continues() {
    continues("d57b3a5").await;
}

/// Its channels are those of LDK 0.2.7.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_059c37d_continues() {
    continues("059c37d").await;
}

/// Schema 30.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_67d0f5f_continues() {
    continues("67d0f5f").await;
}

/// Schema 33, and a guard with budgets and the notes of payments.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_fd601b3_continues() {
    continues("fd601b3").await;
}

/// Schema 34.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_a8d6b7c_continues() {
    continues("a8d6b7c").await;
}

/// Schema 38, with moved history, and a guard with a loss bound and places.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_a3731d0_continues() {
    continues("a3731d0").await;
}

/// Its guard has no loss bound, and its channel no anchors.
#[tokio::test(flavor = "multi_thread")]
async fn p8_an_unprotected_node_of_a3731d0_continues() {
    continues("a3731d0-unprotected").await;
}

/// Schema 39, and the key files of commands that have ended without an outcome.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_of_91acd22_continues() {
    continues("91acd22").await;
}

async fn continues(commit: &str) {
    let scene = fixture::install(Programs::find().unwrap(), commit).await;
    unpack(&scene, commit).await;
    scene.start_holdfast().await.unwrap();
    let backup: Value = serde_json::from_slice(&fs::read(scene.folder().join("channel-backup.json")).unwrap()).unwrap();
    let node_id = backup["node_id"].as_str().unwrap();
    assert_eq!(scene.node_id().await.unwrap().to_string(), node_id);
    fixture::connect_alice(&scene, node_id).await;
    scene.channels_usable(1).await.unwrap();

    answers_are_the_same(&scene, commit);
    if !["88b5f24", "a27aec8"].contains(&commit) {
        super::gateway::answers_are_the_same(&scene, commit).await.unwrap();
    }
    if scene.folder().join(key_files::FOLDER).exists() {
        key_files::each_stops_an_equal_command_until_it_is_finished(&scene).unwrap();
    }
    payments_in_flight_end_and_new_ones_flow(&scene, commit).await;
    // The ledger has opened its accounts. The last steps stop the node.
    scene.ledger_is_equal().await.unwrap();
    scene.skip_last_ledger_check();
    the_channel_backup_opens(&scene, &backup).await;
    the_shares_restore_the_seed(&scene, node_id);
}

async fn unpack(scene: &Scene, commit: &str) {
    let here = scene.folder();
    scene.alice().halt().await.unwrap();
    fs::remove_dir_all(scene.alice().storage()).unwrap();
    fixture::unpack(commit, here).unwrap();
    let database = scene.postgres().client().await.unwrap();
    database.batch_execute(&fs::read_to_string(here.join("database.sql")).unwrap()).await.unwrap();

    // The fixture's chain is longer than that of a new deployment, so it replaces it.
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    for block in fs::read_to_string(here.join("blocks.hex")).unwrap().lines() {
        let time = u64::from(deserialize_hex::<Block>(block).unwrap().header.time);
        assert!(time < now + 7200, "this machine's clock is behind that of the fixture");
        scene.bitcoind().rpc("submitblock", &[json!(block)]).await.unwrap();
    }
    // With an old tip, bitcoind would say that it is still syncing.
    scene.bitcoind().mine(1).await.unwrap();
    scene.alice().resume().await.unwrap();
}

/// This repeats every request that had an idempotency key, so each key must find its result.
fn answers_are_the_same(scene: &Scene, commit: &str) {
    let mut wrong = Vec::new();
    let recorded = fs::read_to_string(fixture::file(commit, "jsonl")).unwrap();
    for line in recorded.lines() {
        let then: Value = serde_json::from_str(line).unwrap();
        let command = then["command"].as_str().unwrap();
        let now = run(scene, command);
        let mut found = Vec::new();
        compare(commit, "", &then["answer"], &now, then["same"] == "values", &mut found);
        if !found.is_empty() {
            wrong.push(format!("{command}\n  {}\n  in {:.600}", found.join("\n  "), now.to_string()));
        }
    }
    assert!(recorded.matches("--idempotency-key").count() >= 7);
    assert!(wrong.is_empty(), "answers differ from those of {commit}:\n{}", wrong.join("\n"));
}

async fn payments_in_flight_end_and_new_ones_flow(scene: &Scene, commit: &str) {
    let alice = scene.alice();
    let before = scene.channels().await.unwrap().remove(0);
    assert_eq!(before.pending_htlc_count, 2);
    alice.claim(OUTBOUND, HELD_MSAT).await.unwrap();
    if commit == "88b5f24" {
        confirm_the_channel(scene, before.capacity_sat).await;
    }
    // Settling waits only briefly for the peer, so the channel must work by then.
    scene.whole_payment(&PaymentHash::from(OUTBOUND).to_string()).await.unwrap();
    assert_eq!(ok(scene, &format!("invoice settle --preimage {INBOUND}"))["status"], "succeeded");
    assert!(matches!(alice.outcome(INBOUND.into(), PROMPT).await.unwrap(), Outcome::Succeeded { .. }));

    ok(scene, &format!("pay {}", alice.invoice(3_000_000, "after the upgrade").await.unwrap()));
    scene.receive(alice, 1_000_000).await.unwrap();
    let after = scene.balances().await.unwrap().totals["ours"];
    assert_eq!(after, before.outbound_msat.unsigned_abs() + HELD_MSAT - 2_000_000);

    ok(scene, &format!("channel close {}", before.channel_id));
    let closes = async || Ok(Probe::when(!alice.closed().is_empty(), alice.closed(), || "it is open".into()));
    let closed = scene.wait_for("the channel to close", PROMPT, closes).await.unwrap();
    assert!(closed[0].contains("cooperatively"), "{closed:?}");
}

/// A guard of format 1 has no balances, so the signer waits for an operator's pass, as the upgrade guide says.
async fn confirm_the_channel(scene: &Scene, capacity_sat: i64) {
    let is_refused = async || {
        let journal = scene.signer().run(&["journal", "tail", "--refused", "--json"])?;
        let refusal = journal.lines().rfind(|line| line.contains("lost-channel"));
        let id = refusal.and_then(|line| line.split("holdfast signer allow ").nth(1)?.split([' ', '`']).nth(1));
        Ok(id.map_or_else(|| Probe::Waiting(journal.clone()), |id| Probe::Ready(id.to_owned())))
    };
    let id = scene.wait_for("the signer to ask for a pass", PROMPT, is_refused).await.unwrap();
    ok(scene, &format!("signer allow {capacity_sat}sat {id}"));
}

async fn the_channel_backup_opens(scene: &Scene, backup: &Value) {
    scene.stop_replicas().unwrap();
    scene.postgres().lose_database().await.unwrap();
    scene.start_replicas().await.unwrap();
    let recovering = ok(scene, "channel-backup recover $HERE/channel-backup.json");
    for key in ["channel_id", "counterparty", "funding_outpoint", "capacity_sat", "channel_type"] {
        assert_eq!(recovering["channels"][0][key], backup["channels"][0][key], "{key}");
    }
}

/// `restore` fails unless the seed gives this node id.
fn the_shares_restore_the_seed(scene: &Scene, node_id: &str) {
    scene.stop_replicas().unwrap();
    scene.signer().stop().unwrap();
    fs::remove_dir_all(scene.signer().data()).unwrap();
    fs::remove_file(scene.folder().join("signer-1/seed.sealed")).unwrap();
    let shares = fs::read_dir(scene.folder().join("shares")).unwrap();
    let shares: Vec<_> = shares.map(|share| share.unwrap().path().display().to_string()).collect();
    scene.signer().run(&["restore", "--expect-node-id", node_id, &shares[0], &shares[2]]).unwrap();
}
