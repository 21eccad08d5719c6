//! The replicas and their Postgres are gone for good, and a peer too, while a payment is in flight. The signer alone
//! recovers all funds, to the satoshi.

use anyhow::Result;
use bitcoin::{Amount, Transaction};
use holdfast_softhsm_tests::{
    Scene,
    onchain::{ANCHOR_SAT, Ledger, outpoint, output_of},
};

use crate::money_on_chain::taproot::taproot_address;

#[tokio::test(flavor = "multi_thread")]
async fn p6_the_signer_brings_everything_home_without_replicas() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let (with_alice, with_bob) = (scene.channel_with(alice).await.unwrap(), scene.channel_with(bob).await.unwrap());
    // The largest coin pays the first fee.
    let taproot =
        scene.bitcoind().pay(&[(taproot_address(&scene).unwrap(), Amount::from_sat(6_000_000))]).await.unwrap();
    scene.mine(1).await.unwrap();
    let before = scene.balance().await.unwrap();
    let since = scene.bitcoind().height().await.unwrap();

    // We forward a payment. Bob has got it from us, and alice is gone before we can get it from her.
    let held = scene.half_settled(alice, bob, 21_000).await.unwrap();
    scene.stop_replicas().unwrap();
    scene.postgres().lose_database().await.unwrap();
    scene.signer().stop().unwrap();

    rescue(&scene).unwrap();
    // The command may be interrupted and repeated at any point.
    rescue(&scene).unwrap();
    let to_alice = outpoint(&with_alice.funding_outpoint).unwrap();
    let to_bob = outpoint(&with_bob.funding_outpoint).unwrap();
    let closes_alice = scene.unconfirmed_spender("the close of alice's channel", to_alice).await.unwrap();
    let closes_bob = scene.unconfirmed_spender("the close of bob's channel", to_bob).await.unwrap();
    // Larger by our fee of 1 sat.
    let incoming = output_of(&closes_alice, held.amount_sat + 1);
    // Few blocks at first, because the payment must be claimed in time. Then only the peers' delay of 144 blocks is left.
    for round in 0.. {
        // Unlike `is_unspent`, this also sees a claim in the mempool.
        let output = [incoming.txid.to_string().into(), incoming.vout.into()];
        let is_claimed = scene.bitcoind().rpc("gettxout", &output).await.unwrap().is_null();
        scene.bitcoind().mine(if is_claimed { 150 } else { 12 }).await.unwrap();
        let said = rescue(&scene).unwrap();
        if said.contains("Nothing is left to do") {
            break;
        }
        assert!(round < 20, "the rescue does not end: {said}");
    }

    // A new node finds the money in its wallet.
    scene.signer().start().await.unwrap();
    scene.start_replicas().await.unwrap();
    scene.ok(&["wallet", "rescan", "0"]);
    let deposits = "SELECT amount_sat FROM holdfast_public.deposits ORDER BY 1";
    let deposits = scene.postgres().client().await.unwrap().query(deposits, &[]).await.unwrap();
    let deposits: Vec<i64> = deposits.iter().map(|row| row.get(0)).collect();
    assert_eq!(deposits, [5_000_000, 5_000_000, 6_000_000], "rescued money is no deposit");
    let after = scene.balance().await.unwrap();
    let coins = scene.utxos().await.unwrap();
    assert!(coins.iter().all(|coin| !coin.outpoint.starts_with(&taproot.to_string())), "{coins:?}");
    let ledger = Ledger::read(&scene, &[&closes_alice, &closes_bob], &[], &coins, since).await.unwrap();
    let (_, ours) = ledger.spender(incoming).unwrap();
    assert!(ours, "the payment from alice must be ours");
    let taken = |commitment: &Transaction| -> (i64, i64) {
        let outputs = ledger.outputs(commitment).into_iter().filter(|(_, taker)| *taker == Some(true));
        let values: Vec<i64> = outputs.map(|(output, _)| output.value.to_sat() as i64).collect();
        let anchors: i64 = values.iter().filter(|value| **value == ANCHOR_SAT as i64).sum();
        (values.iter().sum::<i64>() - anchors, anchors)
    };
    let ((from_alice, anchor_a), (from_bob, anchor_b)) = (taken(&closes_alice), taken(&closes_bob));
    // We opened the channel with alice, so we pay the fee of its commitment.
    assert_eq!(from_alice + from_bob + ledger.fee(&closes_alice).unwrap(), before.lightning_sat + 1);
    let fees = ledger.our_fees().unwrap();
    assert_eq!(
        after.onchain_confirmed_sat + fees,
        before.onchain_confirmed_sat + from_alice + from_bob + anchor_a + anchor_b
    );
    assert!(fees < 20_000, "{fees} sat of fees");
    println!("{} sat rescued, {fees} sat of fees", from_alice + from_bob);
}

fn rescue(scene: &Scene) -> Result<String> {
    let (login, address) = (scene.bitcoind().cookie_file().display().to_string(), scene.bitcoind().url());
    let command = ["rescue", "--login-file", &login, "--bitcoind", &address, "--yes"];
    scene.explain(tokio::task::block_in_place(|| scene.signer().run(&command)))
}
