//! Two signers read blocks from a bitcoind that is not the leader's. Whatever happens to it, payments continue (P7).

use std::fs;

use bitcoin::{
    Address, Amount, KnownHrp, Transaction, TxIn, TxOut, Witness, WitnessProgram, WitnessVersion, absolute::LockTime,
    consensus::encode::serialize_hex, transaction::Version,
};
use holdfast_local::{Bitcoind, Deployment, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::output_of};
use serde_json::json;

use super::watchtower::shows;

#[tokio::test(flavor = "multi_thread")]
async fn p7_the_signers_follow_the_best_chain_that_either_source_shows() {
    let builder = Deployment::builder().replicas(1).signers(2).bitcoinds(1).counterparties(&["alice"]);
    let scene = Scene::start(builder.durable(false)).await.unwrap();
    let (own, leaders) = (scene.bitcoind(), &scene.bitcoinds()[0]);
    scene.fund_all(1, Amount::from_sat(5_000_000)).await.unwrap();
    scene.open_channel_to(scene.alice(), 1_000_000).await.unwrap();
    let pay = async || scene.pay(&scene.alice().invoice(1_000_000, "whatever happens").await.unwrap()).await.unwrap();

    // The leader shows no blocks, and one of them is as large as a block can be.
    leaders.disconnect().await.unwrap();
    mine_full_block(own).await;
    own.mine(4).await.unwrap();
    follow(&scene, own).await;
    pay().await;

    // The leader is ahead, on a branch that then loses.
    leaders.connect().await.unwrap();
    leaders.caught_up_with(own).await.unwrap();
    leaders.disconnect().await.unwrap();
    leaders.mine(10).await.unwrap();
    all_show(&scene, "chain_height", leaders.height().await.unwrap()).await;
    complain(&scene, "blocks behind the signer").await;
    pay().await;
    // To another address, or the blocks could be the same.
    own.rpc("generatetoaddress", &[json!(11), json!(anyones().to_string())]).await.unwrap();
    follow(&scene, own).await;
    leaders.connect().await.unwrap();
    scene.synced().await.unwrap();

    // A signer starts and stops without its bitcoind, which comes back with another cookie.
    own.stop().unwrap();
    all_show(&scene, "bitcoind_up", 0).await;
    all_show(&scene, "watchtower_up", 0).await;
    scene.signer().stop().unwrap();
    scene.signer().start().await.unwrap();
    pay().await;
    own.start().await.unwrap();
    follow(&scene, own).await;
    scene.check_journal(&[]).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_that_the_signer_cannot_extend_is_reset() {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await.unwrap();
    let (bitcoind, signer) = (scene.bitcoind(), scene.signer());
    // The replicas never come back.
    scene.skip_last_ledger_check();
    scene.stop_replicas().unwrap();
    let reset = async || {
        signer.stop().unwrap();
        let said = tokio::task::block_in_place(|| signer.run(&["guard", "reset-chain", "--yes"]));
        signer.start().await.unwrap();
        follow(&scene, bitcoind).await;
        said.unwrap()
    };
    bitcoind.mine(150).await.unwrap();
    assert!(reset().await.contains("nothing was reset"));

    signer.stop().unwrap();
    bitcoind.reorganise(145).await.unwrap();
    signer.start().await.unwrap();
    complain(&scene, "have had no block in common").await;
    assert!(!reset().await.contains("nothing was reset"));

    signer.stop().unwrap();
    bitcoind.reconfigure(&["prune=1", "fastprune=1"]).await.unwrap();
    bitcoind.mine(600).await.unwrap();
    bitcoind.rpc("pruneblockchain", &[json!(bitcoind.height().await.unwrap())]).await.unwrap();
    signer.start().await.unwrap();
    complain(&scene, "bitcoind has pruned block").await;
    assert!(!reset().await.contains("nothing was reset"));
}

async fn all_show(scene: &Scene, metric: &str, value: u32) {
    for signer in scene.signers() {
        shows(scene, signer, metric, value).await;
    }
}

/// Waits until all signers are at bitcoind's tip, and report that all is well.
async fn follow(scene: &Scene, bitcoind: &Bitcoind) {
    let height = bitcoind.height().await.unwrap();
    for (metric, value) in
        [("chain_height", height), ("bitcoind_height", height), ("bitcoind_up", 1), ("watchtower_up", 1)]
    {
        all_show(scene, metric, value).await;
    }
}

/// Waits until all signers report that their bitcoind is of no use, and why.
async fn complain(scene: &Scene, why: &str) {
    all_show(scene, "bitcoind_up", 0).await;
    for signer in scene.signers() {
        let logged = async || {
            let log = fs::read_to_string(signer.process().log())?;
            Ok(Probe::when(log.contains(why), (), || signer.process().log_tail(1)))
        };
        scene.wait_for(why, PROMPT, logged).await.unwrap();
    }
}

/// Anybody may spend from an unknown witness version, with any witness.
fn anyones() -> Address {
    Address::from_witness_program(WitnessProgram::new(WitnessVersion::V2, &[7; 32]).unwrap(), KnownHrp::Regtest)
}

async fn mine_full_block(bitcoind: &Bitcoind) {
    let deposit = bitcoind.pay(&[(anyones(), Amount::from_sat(10_000))]).await.unwrap();
    let previous_output = output_of(&bitcoind.unconfirmed(deposit).await.unwrap(), 10_000);
    let huge = Transaction {
        version: Version::TWO,
        lock_time: LockTime::ZERO,
        input: vec![TxIn { previous_output, witness: Witness::from_slice(&[vec![0; 3_990_000]]), ..TxIn::default() }],
        output: vec![TxOut { value: Amount::ZERO, script_pubkey: anyones().script_pubkey() }],
    };
    let transactions = json!([deposit.to_string(), serialize_hex(&huge)]);
    bitcoind.rpc("generateblock", &[json!(anyones().to_string()), transactions]).await.unwrap();
}
