//! A peer publishes a revoked commitment: we take the whole channel, HTLCs included, even if our leader dies or a
//! reorganisation undoes the transactions that punish the peer.

use std::{
    fs,
    path::{Path, PathBuf},
};

use bitcoin::{OutPoint, Transaction, secp256k1::PublicKey};
use holdfast_local::{Counterparty, Deployment, Outcome, Probe};
use holdfast_proto::node::v1::LedgerEntryKind as Kind;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    cluster::copy,
    onchain::{ANCHOR_SAT, Held, Ledger, outpoint, output_of},
};

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_breach_with_htlcs_is_punished_while_leaders_die() {
    punished(true, Meanwhile::LeadersDie).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_breach_with_htlcs_is_punished_on_a_static_remote_key_channel() {
    punished(false, Meanwhile::LeadersDie).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_breach_stays_punished_after_reorganisations_of_six_blocks() {
    punished(true, Meanwhile::Reorganisations).await;
}

/// What happens while we punish the peer.
#[derive(Clone, Copy, PartialEq)]
enum Meanwhile {
    LeadersDie,
    /// One undoes the breach, a second one our justice transaction, and a leader dies between them.
    Reorganisations,
}

const SIX: u32 = 6;

/// Bob restores an old state with one HTLC in flight in each direction. He publishes it while our replicas are stopped,
/// and claims the HTLC that was for him.
async fn punished(anchors: bool, meanwhile: Meanwhile) {
    let names = ["alice", "bob"];
    let builder = Deployment::builder().replicas(2).counterparties(&names).durable(false);
    // A watchtower would punish bob before the leader can.
    let builder = builder.signers_without_bitcoind();
    let builder = if anchors { builder } else { builder.without_anchors(&names) };
    let scene = Scene::start(builder).await.unwrap().open_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let channel = scene.channel_with(bob).await.unwrap();
    let funding = outpoint(&channel.funding_outpoint).unwrap();
    let node_id = scene.node_id().await.unwrap();
    let from_bob = scene.hold(bob, alice, 31_000).await.unwrap();
    let to_bob = scene.hold(alice, bob, 21_000).await.unwrap();
    scene.in_flight(2).await.unwrap();

    let old = save_bob(&scene).await;
    for (held, payer, payee) in [(from_bob, bob, alice), (to_bob, alice, bob)] {
        payee.claim(held.preimage, held.amount_sat * 1000).await.unwrap();
        succeeded(payer, &held).await;
    }
    scene.in_flight(0).await.unwrap();
    scene.pay(&bob.invoice(50_000_000, "what bob will lose").await.unwrap()).await.unwrap();
    scene.balances().await.unwrap();

    let before = scene.balance().await.unwrap();
    let since = scene.bitcoind().height().await.unwrap();
    let breach = publish_old_state(&scene, &old, node_id, funding).await;
    scene.bitcoind().mine(1).await.unwrap();
    bob.sync().await.unwrap();
    bob.claim(to_bob.preimage, to_bob.amount_sat * 1000).await.unwrap();
    let claimed = output_of(&breach, to_bob.amount_sat);
    let success = scene.unconfirmed_spender("bob's HTLC-success", claimed).await.unwrap();
    scene.bitcoind().mine(1).await.unwrap();

    scene.start_replicas().await.unwrap();
    let offered = output_of(&breach, from_bob.amount_sat + 1);
    match meanwhile {
        Meanwhile::LeadersDie => {
            // One leader dies early, the next one with its first justice transaction in the mempool.
            scene.take_over().await.unwrap();
            scene.unconfirmed_spender("justice", offered).await.unwrap();
            scene.take_over().await.unwrap();
            scene.mine(1).await.unwrap();
        }
        Meanwhile::Reorganisations => {
            // So that bob does not replace his claim.
            bob.halt().await.unwrap();
            scene.unconfirmed_spender("justice", offered).await.unwrap();
            scene.mine(SIX - 2).await.unwrap();
            scene.bitcoind().reorganise(SIX).await.unwrap();
            scene.synced().await.unwrap();
            assert!(scene.bitcoind().is_unspent(funding).await.unwrap(), "the reorganisation must undo the breach");
            scene.mine(1).await.unwrap();
            assert!(!scene.bitcoind().is_unspent(funding).await.unwrap(), "the breach must be confirmed again");
            scene.take_over().await.unwrap();
            // Both were in the mempool, so one block may have confirmed the breach and our justice. Then mine no other
            // block, or the next reorganisation would not reach it.
            let punished =
                async || Ok(Probe::when(!scene.bitcoind().is_unspent(offered).await?, (), || "it is unspent".into()));
            scene.mine_until("justice again", 1, 24, punished).await.unwrap();
            scene.mine(SIX - 1).await.unwrap();
            scene.bitcoind().reorganise(SIX).await.unwrap();
            scene.synced().await.unwrap();
            scene.take_over().await.unwrap();
            scene.unconfirmed_spender("justice once more", offered).await.unwrap();
            scene.mine(1).await.unwrap();
        }
    }
    scene.mine_until_swept(3, |balance| balance.lightning_sat < before.lightning_sat).await.unwrap();

    let after = scene.balance().await.unwrap();
    let coins = scene.utxos().await.unwrap();
    let ledger = Ledger::read(&scene, &[&breach], &[&success], &coins, since).await.unwrap();
    let mut taken = 0_i64;
    for (vout, (output, taker)) in (0..).zip(ledger.outputs(&breach)) {
        let value = output.value.to_sat();
        if value == ANCHOR_SAT && anchors {
            taken += if taker == Some(true) { value as i64 } else { 0 };
        } else if value == to_bob.amount_sat {
            // Bob has claimed it with his HTLC-success, whose output we take.
            let outpoint = OutPoint { txid: breach.compute_txid(), vout };
            assert_eq!(ledger.spender(outpoint).unwrap(), (&success, false));
            let at = success.input.iter().position(|input| input.previous_output == outpoint).unwrap();
            let delayed = OutPoint { txid: success.compute_txid(), vout: at as u32 };
            assert!(ledger.spender(delayed).is_some_and(|(_, ours)| ours), "we must take what bob has claimed");
            taken += success.output[at].value.to_sat() as i64;
        } else {
            assert_eq!(taker, Some(true), "output {vout} of {value} sat");
            taken += value as i64;
        }
    }
    let fees = ledger.our_fees().unwrap();
    assert_eq!(after.onchain_confirmed_sat + fees, before.onchain_confirmed_sat + taken);
    // The ledger books the cost of a close when all its transactions have six confirmations.
    scene.mine(6).await.unwrap();
    let entries = scene.entries().await.unwrap();
    let share_sat = before.lightning_sat - after.lightning_sat;
    assert_eq!(entries.change_msat(Kind::Penalty), (taken - share_sat) * 1000, "{entries:#?}");
    let commitment_fee = ledger.fee(&breach).unwrap();
    assert!(taken + commitment_fee + 5_000 > channel.capacity_sat, "we must take the whole channel, took {taken} sat");
    println!("{taken} sat of {} taken with {fees} sat of fees", channel.capacity_sat);

    // The other channel still works.
    assert_eq!(scene.channels().await.unwrap().len(), 1);
    scene.receive(alice, 1_000_000).await.unwrap();
}

/// Bob's old state has left the monitor, and the leader that meets it has never had it.
#[tokio::test(flavor = "multi_thread")]
async fn p6_a_breach_is_punished_after_its_htlcs_have_left_memory() {
    /// They make each commitment large. A channel takes no more small payments.
    const HELD: usize = 38;
    let builder = Deployment::builder().replicas(2).counterparties(&["alice", "bob"]).durable(false);
    // A watchtower would punish bob before the leader can.
    let builder = builder.signers_without_bitcoind();
    let scene = Scene::start(builder).await.unwrap().open_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let channel = scene.channel_with(bob).await.unwrap();
    let funding = outpoint(&channel.funding_outpoint).unwrap();
    let node_id = scene.node_id().await.unwrap();
    let from_bob = scene.hold(bob, alice, 31_000).await.unwrap();
    let to_bob = scene.hold(alice, bob, 21_000).await.unwrap();
    scene.in_flight(2).await.unwrap();
    let old = save_bob(&scene).await;
    for (held, payer, payee) in [(from_bob, bob, alice), (to_bob, alice, bob)] {
        payee.claim(held.preimage, held.amount_sat * 1000).await.unwrap();
        succeeded(payer, &held).await;
    }

    let mut small = Vec::new();
    for _ in 0..HELD {
        small.push(scene.hold_ours(bob, 10).await.unwrap());
    }
    let database = scene.postgres().client().await.unwrap();
    let rows = async || database.query("SELECT FROM holdfast.revoked_commitments", &[]).await.unwrap().len();
    for payments in 0.. {
        assert!(payments < 1000, "the monitor is not trimmed twice");
        scene.receive(bob, 1000).await.unwrap();
        if rows().await >= 2 {
            break;
        }
    }
    for held in small {
        bob.fail(held.hash).await.unwrap();
    }
    scene.in_flight(0).await.unwrap();
    let before = scene.balance().await.unwrap();

    let breach = publish_old_state(&scene, &old, node_id, funding).await;
    bob.halt().await.unwrap();
    scene.start_replicas().await.unwrap();
    let (leader, _) = scene.leader().await.unwrap();
    scene.bitcoind().mine(1).await.unwrap();
    leader.process().logged("a peer has published a revoked commitment", PROMPT).await.unwrap();
    assert_eq!(leader.process().wait_exit(PROMPT).unwrap().code(), Some(69));
    for amount_sat in [from_bob.amount_sat + 1, to_bob.amount_sat] {
        scene.unconfirmed_spender("justice", output_of(&breach, amount_sat)).await.unwrap();
    }
    scene.mine_until_swept(3, |balance| balance.lightning_sat < before.lightning_sat).await.unwrap();
    let gained = scene.balance().await.unwrap().onchain_confirmed_sat - before.onchain_confirmed_sat;
    assert!(gained > channel.capacity_sat - 15_000, "we must take the whole channel, took {gained} sat");

    let finds_damage = || String::from_utf8(scene.cli(&["doctor"]).stdout).unwrap().contains("channel-history-damaged");
    assert!(!finds_damage());
    database.execute("DELETE FROM holdfast.revoked_commitments", &[]).await.unwrap();
    let is_found = async || Ok(Probe::when(finds_damage(), (), || "it finds no damage".into()));
    scene.wait_for("the doctor to miss the rows", PROMPT, is_found).await.unwrap();
}

/// Returns a copy of bob's folder.
async fn save_bob(scene: &Scene) -> PathBuf {
    let (bob, old) = (scene.bob(), scene.folder().join("bob-of-old"));
    bob.halt().await.unwrap();
    copy(bob.storage(), &old).unwrap();
    bob.resume().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    old
}

/// Leaves our replicas stopped, because they would tell bob that his state is old.
async fn publish_old_state(scene: &Scene, old: &Path, node_id: PublicKey, funding: OutPoint) -> Transaction {
    let bob = scene.bob();
    scene.stop_replicas().unwrap();
    bob.halt().await.unwrap();
    fs::remove_dir_all(bob.storage()).unwrap();
    copy(old, bob.storage()).unwrap();
    bob.resume().await.unwrap();
    bob.close_channel(bob.channels()[0].user_channel_id, node_id, true).await.unwrap();
    scene.unconfirmed_spender("the breach", funding).await.unwrap()
}

async fn succeeded(payer: &Counterparty, held: &Held) {
    let outcome = payer.outcome(held.hash, PROMPT).await.unwrap();
    assert!(matches!(outcome, Outcome::Succeeded { .. }), "{outcome:?}");
}
