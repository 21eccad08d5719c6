//! Many forwards, held payments and requests at once, in the ordinary amounts that anybody can afford.

use std::{str::FromStr, time::Duration};

use anyhow::{Result, ensure};
use holdfast_local::{Counterparty, Outcome, Probe};
use holdfast_proto::node::v1::{self, PaymentStatus};
use holdfast_softhsm_tests::{PROMPT, Scene, secret};
use ldk_node::{
    lightning::{blinded_path::IntroductionNode, offers::offer::Offer},
    lightning_types::payment::PaymentHash,
};

use super::{findings, has_metric};

/// Each commitment of a full channel has over sixty signatures, which takes seconds on a busy machine. A burst of payments
/// needs dozens of those.
const BURST: Duration = Duration::from_secs(300);

/// Bob pays alice through us, and she holds what arrives. Returns those hashes, once all others have failed.
async fn forward_and_hold(scene: &Scene, count: usize, amount_msat: u64) -> Result<Vec<PaymentHash>> {
    let (alice, bob, mut hashes) = (scene.alice(), scene.bob(), Vec::new());
    for _ in 0..count {
        let hash = PaymentHash(secret().1);
        // His own limits may leave him no route.
        if bob.pay(&alice.hold_invoice(amount_msat, hash).await?).await.is_ok() {
            hashes.push(hash);
        }
    }
    let is_open = |hash: &&PaymentHash| !alice.holds(**hash) && bob.outcomes(**hash).is_empty();
    let ended = async || {
        let open = hashes.iter().filter(is_open).count();
        Ok(Probe::when(open == 0, (), || format!("{open} are under way")))
    };
    scene.wait_for("the forwards to arrive or fail", PROMPT, ended).await?;
    hashes.retain(|hash| alice.holds(*hash));
    Ok(hashes)
}

async fn fail_all(scene: &Scene, hashes: Vec<PaymentHash>) -> Result<()> {
    for hash in hashes {
        scene.alice().fail(hash).await?;
    }
    scene.in_flight(0).await
}

/// We pay alice, and bob pays us.
async fn own_payments_pass(scene: &Scene, amount_msat: u64) -> Result<()> {
    scene.pay(&scene.alice().invoice(amount_msat, "a withdrawal").await?).await?;
    scene.receive(scene.bob(), amount_msat).await
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_waiting_forwards_leave_slots_for_our_own_payments() {
    let scene = Scene::with_channels().await.unwrap();
    let mut held = forward_and_hold(&scene, 25, 10_000).await.unwrap();
    // The next leader counts the forwards that it inherits.
    scene.take_over().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    held.extend(forward_and_hold(&scene, 10, 10_000).await.unwrap());
    assert_eq!(held.len(), 30, "four fifths of the 38 slots for small payments");
    held.extend(forward_and_hold(&scene, 12, 10_000_000).await.unwrap());
    assert_eq!(held.len(), 40, "four fifths of the 50 HTLCs that alice accepts");
    own_payments_pass(&scene, 5_000_000).await.unwrap();

    has_metric(&scene, r#"holdfast_htlc_slots_used{direction="outbound"} 0.8"#).await.unwrap();
    has_metric(&scene, r#"holdfast_forwards_refused_total{reason="share"}"#).await.unwrap();
    let channel = scene.channel_with(scene.alice()).await.unwrap().channel_id;
    assert_eq!(
        findings(&scene, "channel-slots"),
        [format!("channel {channel}: 40 of its 50 outbound HTLC slots are in use")]
    );
    fail_all(&scene, held).await.unwrap();
    assert_eq!(findings(&scene, "channel-slots"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_waiting_forwards_leave_liquidity_and_a_switch_turns_them_off() {
    let scene = Scene::with_channels().await.unwrap();
    // Alice accepts 200,000 sat at a time.
    let held = forward_and_hold(&scene, 4, 50_000_000).await.unwrap();
    assert_eq!(held.len(), 3);
    own_payments_pass(&scene, 40_000_000).await.unwrap();

    assert_eq!(scene.ok(&["forward", "disable"])["enabled"], false);
    scene.take_over().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    assert_eq!(scene.ok(&["forward", "status"])["enabled"], false);
    fail_all(&scene, held).await.unwrap();
    assert!(forward_and_hold(&scene, 1, 1_000_000).await.unwrap().is_empty());
    has_metric(&scene, r#"holdfast_forwards_refused_total{reason="disabled"}"#).await.unwrap();
    own_payments_pass(&scene, 5_000_000).await.unwrap();

    scene.ok(&["forward", "enable"]);
    scene.settle(scene.bob(), &scene.alice().invoice(10_000, "").await.unwrap()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_hubs_channel_holds_sixty_payments_and_its_customers_all_get_invoices() {
    let scene = Scene::with_channels().await.unwrap();
    let (hub, (_, mut client)) = (scene.bob(), scene.leader().await.unwrap());
    // Each step is taken for all payments before the next, so that they share commitments.
    let mut invoices = Vec::new();
    for _ in 0..60 {
        let request = v1::CreateInvoiceRequest { amount_msat: Some(1_000_000), hold: true, ..Default::default() };
        invoices.push(client.create_invoice(request).await.unwrap().into_inner());
    }
    let mut hashes = Vec::new();
    for invoice in &invoices {
        hashes.push(hub.pay(&invoice.invoice).await.unwrap());
    }
    let all_held = async || {
        let request = v1::ListPaymentsRequest { page_size: 100, ..Default::default() };
        let payments = scene.operator().replica(0).list_payments(request).await?.into_inner().payments;
        let count = payments.iter().filter(|payment| payment.status() == PaymentStatus::Held).count();
        Ok(Probe::when(count == 60, (), || format!("{count} are held")))
    };
    scene.wait_for("60 held payments", BURST, all_held).await.unwrap();
    assert!(findings(&scene, "channel-slots")[0].ends_with("60 of its 64 inbound HTLC slots are in use"));
    for invoice in invoices {
        client.cancel_invoice(v1::CancelInvoiceRequest { payment_hash: invoice.payment_hash }).await.unwrap();
    }
    for hash in hashes {
        assert!(matches!(hub.outcome(hash, BURST).await.unwrap(), Outcome::Failed { .. }));
    }
    scene.in_flight(0).await.unwrap();

    let offer =
        Offer::from_str(scene.ok(&["offer", "create", "1000sat", "coffee"])["offer"].as_str().unwrap()).unwrap();
    pay_at_once(&scene, hub, offer, 100).await.unwrap();
}

/// The payer gives up on a payment for which its channel has no slot just then, so this counts the invoices that reach it.
async fn pay_at_once(scene: &Scene, payer: &Counterparty, offer: Offer, count: usize) -> Result<()> {
    let node = payer.node();
    let send =
        move || (0..count).map(|_| node.bolt12_payment().send(&offer, None, None, None)).collect::<Result<Vec<_>, _>>();
    let ids = tokio::task::spawn_blocking(send).await??;
    let answered = async || {
        let node = payer.node();
        let ended = |event: &ldk_node::Event| match event {
            ldk_node::Event::PaymentSuccessful { payment_id, .. } => *payment_id,
            ldk_node::Event::PaymentFailed { payment_id, payment_hash: Some(_), .. } => *payment_id,
            _ => None,
        };
        let events = payer.events();
        let unanswered =
            events.iter().find(|event| matches!(event, ldk_node::Event::PaymentFailed { payment_hash: None, .. }));
        ensure!(unanswered.is_none(), "a request has got no invoice: {unanswered:?}");
        let invoiced: Vec<_> = events.iter().filter_map(ended).filter(|id| ids.contains(id)).collect();
        let paid = ids.iter().filter_map(|id| node.payment(id));
        let paid = paid.filter(|payment| payment.status == ldk_node::payment::PaymentStatus::Succeeded).count();
        Ok(Probe::when(invoiced.len() == count && paid >= 64, (), || {
            format!("{} invoices, {paid} paid", invoiced.len())
        }))
    };
    scene.wait_for("an invoice for each request", BURST, answered).await
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_second_unannounced_peer_stops_no_offer() {
    let scene = super::crashes::with_peers(2).await.unwrap();
    // A leader learns the ages of its peers at its start.
    scene.take_over().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    let offer = Offer::from_str(scene.ok(&["offer", "create", "1000sat"])["offer"].as_str().unwrap()).unwrap();
    let is_entry =
        |peer: &&Counterparty| *offer.paths()[0].introduction_node() == IntroductionNode::NodeId(peer.node_id());
    let payer = scene.counterparties().iter().find(is_entry).unwrap().node().clone();
    tokio::task::spawn_blocking(move || payer.bolt12_payment().send(&offer, None, None, None)).await.unwrap().unwrap();
    let is_paid = async || {
        let payments = scene.ok(&["payments"]);
        Ok(Probe::when(payments["payments"][0]["status"] == "succeeded", (), || payments.to_string()))
    };
    scene.wait_for("the offer to be paid", PROMPT, is_paid).await.unwrap();
}
