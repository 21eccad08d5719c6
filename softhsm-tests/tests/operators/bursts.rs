//! More work at once than the node does at once.

use std::time::Duration;

use anyhow::{Context, Result};
use bitcoin::Amount;
use futures::{StreamExt, stream::FuturesUnordered};
use holdfast_local::Probe;
use holdfast_proto::node::{duration, v1};
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::lightning_types::payment::PaymentHash;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn the_last_of_many_policies_arrives_and_too_much_work_is_refused() -> Result<()> {
    let scene = Scene::empty().await?;
    scene.alone()?;
    the_last_policy_arrives(&scene).await?;
    a_payment_waits_for_a_full_channel(&scene).await?;

    let ((_, client), signer) = (scene.leader().await?, scene.signer().process());
    signer.freeze()?;
    let order = async |_| client.clone().create_invoice(v1::CreateInvoiceRequest::default()).await;
    let mut calls: FuturesUnordered<_> = (0..6000).map(order).collect();
    for _ in 2000..6000 {
        let answer = timeout(PROMPT, calls.next()).await?.context("no call is left")?;
        let refusal = answer.err().context("an invoice without the signer")?;
        assert!(refusal.code() == tonic::Code::Unavailable && refusal.message().contains("busy"), "{refusal}");
    }
    signer.thaw()?;
    timeout(PROMPT, calls.next()).await?.context("no call is left")??;
    // Quicker than all the others.
    scene.take_over().await
}

async fn the_last_policy_arrives(scene: &Scene) -> Result<()> {
    let (alice, (leader, mut client)) = (scene.alice(), scene.leader().await?);
    scene.fund_all(1, Amount::from_sat(5_000_000)).await?;
    alice.open_channel(scene.node_id().await?, &leader.peer_address(), 1_000_000, false).await?;
    scene.bury_funding(alice, |_| true).await?;
    scene.channels_usable(1).await?;

    let channel_id = scene.channels().await?.remove(0).channel_id;
    for fee in 1..=20 {
        let (channel_id, base_fee_msat) = (channel_id.clone(), Some(fee));
        client
            .set_channel_policy(v1::SetChannelPolicyRequest { channel_id, base_fee_msat, ..Default::default() })
            .await?;
    }
    let is_known = async || {
        let fee = alice.channels()[0].counterparty_forwarding_info_fee_base_msat;
        Ok(Probe::when(fee == Some(20), (), || format!("{fee:?}")))
    };
    scene.wait_for("alice to know the last policy", PROMPT, is_known).await
}

/// Alice accepts 50 HTLCs, and the node keeps 12 of them for payments of at least 10,000 sat.
async fn a_payment_waits_for_a_full_channel(scene: &Scene) -> Result<()> {
    let (alice, (_, client)) = (scene.alice(), scene.leader().await?);
    for _ in 0..2 {
        scene.receive(alice, 90_000_000).await?;
    }
    let pay = async |request: v1::PayInvoiceRequest| client.clone().pay_invoice(request).await;
    let hashes: Vec<_> = (0..50).map(|number| PaymentHash([number; 32])).collect();
    // Returns the request of a further payment, which has found no slot.
    let fill = async |hashes: &[PaymentHash], amount_msat: u64| {
        for hash in hashes {
            let request = scene.ordered(&alice.hold_invoice(amount_msat, *hash).await?).await?;
            let wait = Some(duration(Duration::from_millis(1)));
            pay(v1::PayInvoiceRequest { wait, retry_for: Some(duration(PROMPT)), ..request }).await?;
        }
        let are_held =
            async || Ok(Probe::when(hashes.iter().all(|hash| alice.holds(*hash)), (), || "some are under way".into()));
        scene.wait_for("alice to hold all payments", PROMPT, are_held).await?;
        let request = scene.ordered(&alice.invoice(amount_msat, "one too many").await?).await?;
        // If the channel stays full, the payment fails when its time is up.
        let hasty = v1::PayInvoiceRequest { retry_for: Some(duration(Duration::from_secs(1))), ..request.clone() };
        let failed = pay(hasty).await?.into_inner();
        assert_eq!(failed.failure_reason(), v1::FailureReason::NoRoute);
        assert!(failed.advice.contains("already carry as many payments as they may"), "{}", failed.advice);
        anyhow::Ok(request)
    };
    fill(&hashes[..38], 10_000).await?;
    let request = fill(&hashes[38..], 10_000_000).await?;

    let retry = v1::PayInvoiceRequest { idempotency_key: "retry".into(), retry_for: Some(duration(PROMPT)), ..request };
    // The call goes on without its caller, so the earlier failure must not show while it waits for the signer.
    let signer = scene.signer().process();
    signer.freeze()?;
    let list = async || client.clone().list_payments(v1::ListPaymentsRequest::default()).await;
    let has_begun = async || {
        let status = list().await?.get_ref().payments[0].status();
        Ok(Probe::when(status == v1::PaymentStatus::Pending, (), || format!("{status:?}")))
    };
    let begun = tokio::select! {
        _ = pay(retry.clone()) => Ok(()),
        begun = scene.wait_for("the retry to be listed", PROMPT, has_begun) => begun,
    };
    let listed = list().await;
    signer.thaw()?;
    begun?;
    assert_eq!(listed?.get_ref().payments[0].status(), v1::PaymentStatus::Pending);
    let waiting = pay(v1::PayInvoiceRequest { wait: Some(duration(Duration::from_millis(200))), ..retry }).await?;
    assert_eq!(waiting.get_ref().status(), v1::PaymentStatus::Pending);
    for hash in hashes {
        alice.fail(hash).await?;
    }
    // Nobody repeats it.
    scene.whole_payment(&waiting.get_ref().payment_id).await.map(drop)
}
