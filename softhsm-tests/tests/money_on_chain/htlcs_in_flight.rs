//! Force-closes with HTLCs in flight in both directions: our whole balance reaches the wallet, to the satoshi, although
//! leaders die in between.

use bitcoin::Transaction;
use holdfast_local::{Deployment, Probe};
use holdfast_proto::node::v1::{ChannelType, LedgerEntryKind as Kind};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    onchain::{ANCHOR_SAT, Ledger, mempool, outpoint, output_of},
};

use super::LONGEST_EXPIRY;

#[tokio::test(flavor = "multi_thread")]
async fn p6_force_closes_with_htlcs_in_flight_pay_out_on_anchor_channels() {
    force_closes_with_htlcs_pay_out(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_force_closes_with_htlcs_in_flight_pay_out_on_static_remote_key_channels() {
    force_closes_with_htlcs_pay_out(false).await;
}

/// The blocks of an outage could not have had our claim, so they must not raise its fee.
#[tokio::test(flavor = "multi_thread")]
async fn a_claim_after_a_long_outage_pays_an_ordinary_fee() {
    // A watchtower would make the claim during the outage.
    let builder = Scene::builder().signers_without_bitcoind();
    let scene = Scene::start(builder).await.unwrap().open_channels().await.unwrap();
    let (alice, node_id) = (scene.alice(), scene.node_id().await.unwrap());
    let funding = outpoint(&scene.channel_with(alice).await.unwrap().funding_outpoint).unwrap();
    let held = scene.hold_ours(alice, 100_000).await.unwrap();
    scene.stop_replicas().unwrap();
    alice.close_channel(alice.channels()[0].user_channel_id, node_id, true).await.unwrap();
    let close = scene.unconfirmed_spender("alice's close", funding).await.unwrap();
    alice.halt().await.unwrap();
    scene.bitcoind().mine(400).await.unwrap();

    scene.start_replicas().await.unwrap();
    scene.synced().await.unwrap();
    scene.unconfirmed_spender("our claim", output_of(&close, held.amount_sat)).await.unwrap();
    let before = scene.entries().await.unwrap().balance_msat("outside");
    scene.mine_until_swept(6, |_| true).await.unwrap();
    let entries = scene.entries().await.unwrap();
    let cost_sat = (entries.balance_msat("outside") - before) / 1000;
    // The newest blocks raise it to about 10,000 sat. All of them would take the whole amount.
    assert!((1..30_000).contains(&cost_sat), "{cost_sat}sat in {entries:#?}");
}

/// We force-close the channel with alice, and bob closes his with us. Each has two HTLCs in each direction: one is
/// claimed, the other expires.
async fn force_closes_with_htlcs_pay_out(anchors: bool) {
    let names = ["alice", "bob"];
    let builder = Deployment::builder().replicas(2).counterparties(&names).durable(false);
    let builder = if anchors { builder } else { builder.without_anchors(&names) };
    let scene = Scene::start(builder).await.unwrap().open_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let (with_alice, with_bob) = (scene.channel_with(alice).await.unwrap(), scene.channel_with(bob).await.unwrap());
    let kind = if anchors { ChannelType::Anchors } else { ChannelType::StaticRemoteKey };
    assert_eq!([with_alice.channel_type(), with_bob.channel_type()], [kind; 2]);
    let fundings = [&with_alice, &with_bob].map(|channel| outpoint(&channel.funding_outpoint).unwrap());
    let before = scene.balance().await.unwrap();
    let since = scene.bitcoind().height().await.unwrap();

    let claimed_by_bob = scene.hold(alice, bob, 21_000).await.unwrap();
    let claimed_by_alice = scene.hold(bob, alice, 31_000).await.unwrap();
    // A block, so that these expire at another height. LDK merges claims with the same expiry, and a debug assertion of
    // its own fails if the peer spends one of them (`pending_claim_requests` in onchaintx.rs).
    scene.mine(1).await.unwrap();
    let lost_to_bob = scene.hold(alice, bob, 22_000).await.unwrap();
    let lost_to_alice = scene.hold(bob, alice, 32_000).await.unwrap();
    scene.in_flight(4).await.unwrap();
    let htlcs = scene.channels().await.unwrap().into_iter().flat_map(|channel| channel.htlcs);
    let last_expiry = htlcs.map(|htlc| htlc.expiry_height.unsigned_abs()).max().unwrap();

    // The next leader continues the close. Each side answers a close with its own commitment, so it hears of it late.
    alice.halt().await.unwrap();
    scene.force_close(&with_alice).await.unwrap();
    let node_id = scene.node_id().await.unwrap();
    scene.replicas().iter().for_each(|replica| replica.kill().unwrap());
    bob.close_channel(bob.channels()[0].user_channel_id, node_id, true).await.unwrap();
    let theirs = scene.winning_spender("bob's commitment", fundings[1]).await.unwrap();
    scene.start_replicas().await.unwrap();
    let ours = scene.winning_spender("our commitment", fundings[0]).await.unwrap();
    alice.resume().await.unwrap();
    if anchors {
        let bumped =
            async || Ok(Probe::when(child_of(&scene, &ours).await?, (), || "the mempool has no child of it".into()));
        scene.wait_for("our wallet to pay for our commitment", PROMPT, bumped).await.unwrap();
    }
    scene.mine(1).await.unwrap();

    // Both payees claim on chain. That reveals the preimages, with which we claim from the payers' channels.
    alice.claim(claimed_by_alice.preimage, claimed_by_alice.amount_sat * 1000).await.unwrap();
    bob.claim(claimed_by_bob.preimage, claimed_by_bob.amount_sat * 1000).await.unwrap();
    let to_alice = output_of(&ours, claimed_by_alice.amount_sat);
    let to_bob = output_of(&theirs, claimed_by_bob.amount_sat);
    scene.unconfirmed_spender("alice's claim", to_alice).await.unwrap();
    scene.unconfirmed_spender("bob's claim", to_bob).await.unwrap();
    scene.mine(1).await.unwrap();
    // Incoming HTLCs are larger by our fee of 1 sat.
    let (from_alice, from_bob) =
        (output_of(&ours, claimed_by_bob.amount_sat + 1), output_of(&theirs, claimed_by_alice.amount_sat + 1));
    scene.unconfirmed_spender("our HTLC-success", from_alice).await.unwrap();
    scene.unconfirmed_spender("our claim with a preimage", from_bob).await.unwrap();
    scene.take_over().await.unwrap();
    scene.mine(1).await.unwrap();

    // The other HTLCs expire. Meanwhile the delayed outputs mature and are swept.
    let lost_ours = output_of(&ours, lost_to_alice.amount_sat);
    let lost_theirs = output_of(&theirs, lost_to_bob.amount_sat);
    let timed_out = async |least: usize| {
        let left = [scene.bitcoind().is_unspent(lost_ours).await?, scene.bitcoind().is_unspent(lost_theirs).await?];
        Ok(Probe::when(left.iter().filter(|left| !**left).count() >= least, (), || format!("unspent: {left:?}")))
    };
    scene.mine_until("our first HTLC-timeout", 8, LONGEST_EXPIRY, async || timed_out(1).await).await.unwrap();
    scene.take_over().await.unwrap();
    scene.mine_until("our second HTLC-timeout", 8, LONGEST_EXPIRY, async || timed_out(2).await).await.unwrap();
    scene.mine_until_swept(8, |balance| balance.lightning_sat == 0).await.unwrap();
    // The peers take longer to claim theirs.
    let theirs_to_take = [
        output_of(&ours, lost_to_bob.amount_sat + 1),
        output_of(&ours, claimed_by_alice.amount_sat),
        output_of(&theirs, claimed_by_bob.amount_sat),
        output_of(&theirs, lost_to_alice.amount_sat + 1),
    ];
    scene.mine((last_expiry + 1).saturating_sub(scene.bitcoind().height().await.unwrap())).await.unwrap();
    for output in theirs_to_take {
        scene.see_spent("a peer's claim", output).await.unwrap();
    }
    scene.synced().await.unwrap();

    let after = scene.balance().await.unwrap();
    let coins = scene.utxos().await.unwrap();
    let ledger = Ledger::read(&scene, &[&ours, &theirs], &[], &coins, since).await.unwrap();
    let taken = |commitment: &Transaction| {
        let outputs = ledger.outputs(commitment);
        let sum = |anchor: bool| -> i64 {
            let ours = outputs.iter().filter(|(_, taker)| *taker == Some(true));
            let values = ours.map(|(output, _)| output.value.to_sat());
            values.filter(|value| (*value == ANCHOR_SAT) == anchor).map(|value| value as i64).sum()
        };
        (sum(false), sum(true))
    };
    for (commitment, amount_sat, is_ours) in [
        (&ours, claimed_by_bob.amount_sat + 1, true),
        (&ours, lost_to_bob.amount_sat + 1, false),
        (&ours, claimed_by_alice.amount_sat, false),
        (&ours, lost_to_alice.amount_sat, true),
        (&theirs, claimed_by_bob.amount_sat, false),
        (&theirs, lost_to_bob.amount_sat, true),
        (&theirs, claimed_by_alice.amount_sat + 1, true),
        (&theirs, lost_to_alice.amount_sat + 1, false),
    ] {
        let (_, took) = ledger
            .spender(output_of(commitment, amount_sat))
            .unwrap_or_else(|| panic!("the output of {amount_sat} sat is unspent"));
        assert_eq!(took, is_ours, "{amount_sat} sat of {}", commitment.compute_txid());
    }

    // To the satoshi: our old balance and two forwarding fees. We pay the commitment's fee of each channel that we
    // opened.
    let ((main_a, anchors_a), (main_b, anchors_b)) = (taken(&ours), taken(&theirs));
    let commitment_fee = ledger.fee(&ours).unwrap() + if with_bob.initiator { ledger.fee(&theirs).unwrap() } else { 0 };
    // A channel's balance does not include its anchors.
    assert_eq!(main_a + main_b + commitment_fee, before.lightning_sat + 2);
    let fees = ledger.our_fees().unwrap();
    assert_eq!(
        after.onchain_confirmed_sat + fees,
        before.onchain_confirmed_sat + main_a + main_b + anchors_a + anchors_b,
    );
    // The ledger books the cost of a close when all its transactions have six confirmations.
    scene.mine(6).await.unwrap();
    let entries = scene.entries().await.unwrap();
    assert_eq!([Kind::ForwardFee, Kind::Lost, Kind::Penalty].map(|kind| entries.change_msat(kind)), [2000, 0, 0]);
    assert!(fees < 60_000, "{fees} sat of fees");
    println!("{kind:?}: {fees} sat of fees, {commitment_fee} sat for commitments");
}

/// Whether something in the mempool spends an output of `parent`.
async fn child_of(scene: &Scene, parent: &Transaction) -> anyhow::Result<bool> {
    let txid = parent.compute_txid();
    let mempool = mempool(scene.bitcoind()).await?;
    Ok(mempool.iter().any(|tx| tx.input.iter().any(|input| input.previous_output.txid == txid)))
}
