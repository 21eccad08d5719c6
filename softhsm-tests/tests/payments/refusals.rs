//! Strangers cannot make the signers stop a channel, and an operator can see and close one that a limit has stopped.

use holdfast_local::{Outcome, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration, onchain::outpoint};
use ldk_node::lightning_types::payment::PaymentHash;

const AMOUNT_SAT: u64 = 50_000;

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_forward_that_the_signers_would_refuse_fails_alone() {
    let scene = Scene::with_channels().await.unwrap();
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "0sat"]);
    the_hash_of_our_invoice_is_not_forwarded(&scene).await;
    the_hash_of_a_forward_gets_no_invoice(&scene).await;
    a_stopped_channel_says_so_and_can_be_closed(&scene).await;
}

async fn the_hash_of_our_invoice_is_not_forwarded(scene: &Scene) {
    let (alice, bob) = (scene.alice(), scene.bob());
    let ours = scene.invoice(AMOUNT_SAT * 1000, "anybody can read its hash").await.unwrap();
    let hash = PaymentHash(hex::decode(ours.payment_hash).unwrap().try_into().unwrap());
    bob.pay(&alice.hold_invoice(AMOUNT_SAT * 1000, hash).await.unwrap()).await.unwrap();
    assert!(matches!(scene.explain(bob.outcome(hash, PROMPT).await).unwrap(), Outcome::Failed { .. }));
    assert!(!alice.holds(hash));
    scene.in_flight(0).await.unwrap();
    scene.pay(&alice.invoice(AMOUNT_SAT * 1000, "the channel still works").await.unwrap()).await.unwrap();
}

async fn the_hash_of_a_forward_gets_no_invoice(scene: &Scene) {
    let (alice, bob) = (scene.alice(), scene.bob());
    let held = scene.hold(alice, bob, AMOUNT_SAT).await.unwrap();
    let refusal = scene.fails(&["invoice", "create", "1000sat", "", "--hash", &held.hash.to_string()]);
    assert!(refusal.contains("is in flight"), "{refusal}");
    bob.claim(held.preimage, AMOUNT_SAT * 1000).await.unwrap();
    assert!(matches!(alice.outcome(held.hash, PROMPT).await.unwrap(), Outcome::Succeeded { .. }));
    scene.in_flight(0).await.unwrap();
}

/// The peer's next commitment of ours exceeds a limit that the operator has set too low.
async fn a_stopped_channel_says_so_and_can_be_closed(scene: &Scene) {
    let (alice, signer) = (scene.alice(), scene.signer());
    add_to_configuration(signer.configuration(), "\n[rules]\ndust_exposure_sat = 100\n").unwrap();
    signer.stop().unwrap();
    signer.start().await.unwrap();
    alice.pay(&scene.invoice(200_000, "dust").await.unwrap().invoice).await.unwrap();
    let stopped = async || {
        let channel = scene.channel_with(alice).await?;
        Ok(Probe::when(!channel.refusal.is_empty(), channel.clone(), || format!("{channel:?}")))
    };
    let channel = scene.wait_for("the refusal", PROMPT, stopped).await.unwrap();
    assert!(!channel.usable && scene.channel_with(scene.bob()).await.unwrap().usable);
    let list = tokio::task::block_in_place(|| scene.holdfast(&["channel", "list"]).output()).unwrap();
    let list = String::from_utf8(list.stdout).unwrap();
    let close = format!("holdfast channel close {} --force", channel.channel_id);
    for text in ["rule dust-exposure", "holdfast signer allow 200sat", &close] {
        assert!(list.contains(text), "{list}");
    }
    let report = String::from_utf8(scene.cli(&["doctor"]).stdout).unwrap();
    assert!(report.contains(&format!("the signers refuse a step of {}", channel.channel_id)), "{report}");

    // Otherwise, alice would answer with her own commitment.
    alice.halt().await.unwrap();
    scene.take_over().await.unwrap();
    scene.force_close(&channel).await.unwrap();
    let funding = outpoint(&channel.funding_outpoint).unwrap();
    let txid = scene.unconfirmed_spender("our commitment", funding).await.unwrap().compute_txid().to_string();
    let line = scene.leader().await.unwrap().0.process().logged("closing with the one before", PROMPT).await.unwrap();
    assert!(line.contains(&txid), "{line}");
}
