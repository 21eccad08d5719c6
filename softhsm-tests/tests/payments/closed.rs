//! Payments that settle after their incoming channel has closed.

use bitcoin::OutPoint;
use holdfast_local::Probe;
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint};

#[tokio::test(flavor = "multi_thread")]
async fn the_books_show_what_a_closed_channel_still_brings_in() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let mut held = vec![];
    for amount in ["300sat", "50000sat"] {
        let invoice = scene.ok(&["invoice", "create", amount, "--hold"]);
        alice.pay(invoice["invoice"].as_str().unwrap()).await.unwrap();
        let hash = invoice["payment_hash"].as_str().unwrap().to_owned();
        let is_held = async || {
            let invoice = scene.ok(&["invoice", "show", &hash]);
            Ok(Probe::when(invoice["state"] == "held", (), || invoice.to_string()))
        };
        scene.wait_for("a payment to be held", PROMPT, is_held).await.unwrap();
        held.push(hash);
    }
    // Four forwards that look the same. One settles before the close.
    scene.settle(alice, &bob.invoice(20_000_000, "before").await.unwrap()).await.unwrap();
    let mut forwarded = vec![];
    for _ in 0..3 {
        forwarded.push(scene.hold(alice, bob, 20_000).await.unwrap());
    }
    // Three more that are too small for an output. The close takes two of them, but bob is paid all the same.
    scene.settle(alice, &bob.invoice(300_000, "dust").await.unwrap()).await.unwrap();
    for at in [0, 3] {
        forwarded.insert(at, scene.hold(alice, bob, 300).await.unwrap());
    }
    let channel = scene.channel_with(alice).await.unwrap();
    scene.force_close(&channel).await.unwrap();
    scene.unconfirmed_spender("a commitment", outpoint(&channel.funding_outpoint).unwrap()).await.unwrap();
    scene.mine(1).await.unwrap();

    let refusal = scene.fails(&["invoice", "settle", &held[0]]);
    assert!(refusal.contains("its channel has closed"), "{refusal}");
    assert_eq!(scene.ok(&["invoice", "cancel", &held[0]])["status"], "failed");
    scene.claim_held(&held[1], "").await.unwrap();
    assert_eq!(scene.ok(&["invoice", "show", &held[1]])["state"], "held", "no block has our claim yet");

    for (settled, forward) in (3..).zip(&forwarded) {
        bob.claim(forward.preimage, forward.amount_sat * 1000).await.unwrap();
        let is_listed = async || {
            let fees = fees(&scene).await;
            Ok(Probe::when(fees.len() >= settled, (), || format!("{fees:?}")))
        };
        scene.wait_for("a forward to be listed", PROMPT, is_listed).await.unwrap();
        if settled == 4 {
            // LDK reports those two forwards again.
            scene.take_over().await.unwrap();
        }
    }
    scene.take_over().await.unwrap();
    scene.invoice(1000, "a commit of the new leader").await.unwrap();
    assert_eq!(fees(&scene).await, [1000, 0, 1000, 1000, 0, 1000, 1000].map(Some));
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_forwards_that_settle_on_chain_during_an_outage_are_all_booked() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob, us) = (scene.alice(), scene.bob(), scene.node_id().await.unwrap());
    // Both ways, because LDK reads its monitors in a random order, and knows the fee while the incoming one is unread.
    let mut held = vec![];
    for (payer, payee) in [(alice, bob), (alice, bob), (bob, alice), (bob, alice)] {
        let amount_sat = if std::ptr::eq(payee, bob) { 20_000 } else { 30_000 };
        held.push((payee, scene.hold(payer, payee, amount_sat).await.unwrap()));
    }
    scene.in_flight(4).await.unwrap();
    let channels = [scene.channel_with(alice).await.unwrap(), scene.channel_with(bob).await.unwrap()];
    scene.replicas().iter().for_each(|replica| replica.kill().unwrap());
    let mut commitments = vec![];
    for (peer, channel) in [alice, bob].into_iter().zip(&channels) {
        peer.close_channel(peer.channels()[0].user_channel_id, us, true).await.unwrap();
        let funding = outpoint(&channel.funding_outpoint).unwrap();
        commitments.push(scene.unconfirmed_spender("a peer's commitment", funding).await.unwrap());
    }
    for (payee, one) in held {
        payee.claim(one.preimage, one.amount_sat * 1000).await.unwrap();
    }
    scene.bitcoind().mine(1).await.unwrap();
    for ((peer, amount_sat), commitment) in [(alice, 30_000), (bob, 20_000)].into_iter().zip(&commitments) {
        peer.sync().await.unwrap();
        let txid = commitment.compute_txid();
        for (vout, _) in (0..).zip(&commitment.output).filter(|(_, output)| output.value.to_sat() == amount_sat) {
            scene.unconfirmed_spender("a payee's claim", OutPoint { txid, vout }).await.unwrap();
        }
    }
    scene.bitcoind().mine(1).await.unwrap();

    scene.start_replicas().await.unwrap();
    // LDK reports them again to the second leader.
    for _ in 0..2 {
        scene.invoice(1000, "a commit of the new leader").await.unwrap();
        let are_listed = async || {
            let fees = fees(&scene).await;
            Ok(Probe::when(fees == [Some(1000); 4], (), || format!("{fees:?}")))
        };
        scene.wait_for("all forwards with their fees", PROMPT, are_listed).await.unwrap();
        scene.take_over().await.unwrap();
    }
}

async fn fees(scene: &Scene) -> Vec<Option<i64>> {
    let listed = scene.leader().await.unwrap().1.list_forwards(v1::ListForwardsRequest::default()).await.unwrap();
    listed.into_inner().forwards.iter().map(|forward| forward.fee_msat).collect()
}
