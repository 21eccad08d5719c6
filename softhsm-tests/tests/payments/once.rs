//! A hash is paid once, and no payer can keep the node from starting.

use bitcoin::hashes::{Hash, sha256};
use holdfast_local::{Counterparty, Outcome, Probe, wait::wait_for};
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::{
    lightning::ln::channelmanager::PaymentId,
    lightning_types::payment::{PaymentHash, PaymentPreimage},
};
use tokio::task::block_in_place;

const AMOUNT_MSAT: u64 = 5_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn p5_a_hash_is_paid_once_and_the_node_always_starts() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let before = scene.balances().await.unwrap().totals["ours"];

    // Two payers pay one invoice at the same moment, and then one preimage.
    let invoice = scene.invoice(AMOUNT_MSAT, "once").await.unwrap();
    let (by_alice, by_bob) = tokio::join!(alice.pay(&invoice.invoice), bob.pay(&invoice.invoice));
    let hash = by_alice.and(by_bob).unwrap();
    let (by_alice, by_bob) = (succeeds(alice, hash, 0).await, succeeds(bob, hash, 0).await);
    assert!(by_alice != by_bob, "exactly one payer must succeed");
    let (winner, loser) = if by_alice { (alice, bob) } else { (bob, alice) };
    let spontaneous = PaymentPreimage([1; 32]);
    let (by_alice, by_bob) = tokio::join!(keysend(&scene, alice, spontaneous), keysend(&scene, bob, spontaneous));
    assert!(by_alice != by_bob, "exactly one keysend must succeed");

    // The next leader refuses both hashes, however they are paid.
    let paid = scene.whole_payment(&invoice.payment_hash).await.unwrap();
    let preimage = PaymentPreimage(hex::decode(paid.preimage).unwrap().try_into().unwrap());
    scene.take_over().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    loser.pay(&invoice.invoice).await.unwrap();
    assert!(!succeeds(loser, hash, 1).await);
    assert!(!keysend(&scene, loser, preimage).await, "a keysend with the preimage of a paid invoice");
    assert!(!keysend(&scene, if by_alice { bob } else { alice }, spontaneous).await);
    let taken = scene.fails(&["invoice", "create", "5000sat", "--hash", &PaymentHash::from(spontaneous).to_string()]);
    assert!(taken.contains("already"), "{taken}");
    assert_eq!(scene.balances().await.unwrap().totals["ours"], before + 2 * AMOUNT_MSAT);

    // Without the row, the node claims a hash twice, as older releases did. Closed channels keep both claims for good.
    let twice = PaymentPreimage([2; 32]);
    assert!(keysend(&scene, winner, twice).await);
    let id = sha256::Hash::hash(&twice.0).to_string();
    scene.whole_payment(&id).await.unwrap();
    scene.postgres().administer(&format!("DELETE FROM holdfast.payments WHERE payment_id = '\\x{id}'")).await.unwrap();
    assert!(keysend(&scene, loser, twice).await);
    for channel in scene.channels().await.unwrap() {
        scene.force_close(&channel).await.unwrap();
    }
    scene.take_over().await.unwrap();
    scene.invoice(AMOUNT_MSAT, "the node runs").await.unwrap();
}

/// Whether a keysend with this preimage succeeds.
pub(super) async fn keysend(scene: &Scene, from: &Counterparty, preimage: PaymentPreimage) -> bool {
    let (ours, hash) = (scene.node_id().await.unwrap(), PaymentHash::from(preimage));
    let earlier = from.outcomes(hash).len();
    block_in_place(|| {
        from.node().remove_payment(&PaymentId(hash.0)).unwrap();
        from.node().spontaneous_payment().send_with_preimage(AMOUNT_MSAT, ours, preimage, None).unwrap()
    });
    succeeds(from, hash, earlier).await
}

/// Whether the payer's attempt with this number, counted from 0, succeeds.
async fn succeeds(payer: &Counterparty, hash: PaymentHash, attempt: usize) -> bool {
    let ended = async || {
        let outcome = payer.outcomes(hash).get(attempt).cloned();
        Ok(outcome.map_or_else(|| Probe::Waiting("pending".into()), Probe::Ready))
    };
    matches!(wait_for("a payment to end", PROMPT, ended).await.unwrap(), Outcome::Succeeded { .. })
}
