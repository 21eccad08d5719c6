//! The node quotes fees, explains failures, probes frequent payees after a takeover, and keeps away from listed nodes.

use std::fs;

use anyhow::Result;
use holdfast_local::Probe;
use holdfast_proto::node::v1::{self, Obstacle, PaymentStatus};
use holdfast_softhsm_tests::{PROMPT, Scene};

use super::budgets::chain;

#[tokio::test(flavor = "multi_thread")]
async fn routes_are_quoted_explained_probed_and_avoided() -> Result<()> {
    let scene = chain().await;
    let (alice, bob) = (scene.alice(), scene.bob());
    let pay = async |invoice: &str| -> Result<v1::Payment> {
        let (_, mut client) = scene.leader().await?;
        let payment_id = client.pay_invoice(scene.ordered(invoice).await?).await?.into_inner().payment_id;
        Ok(client.get_payment(v1::GetPaymentRequest { payment_id, ..Default::default() }).await?.into_inner())
    };

    // The second payment is the one that makes bob a frequent payee, so the memory must be stored after it.
    let database = scene.postgres().client().await?;
    let stored = async || -> Result<Option<Vec<u8>>> {
        let sql = "SELECT root FROM holdfast.caches WHERE name = 'routing-memory' AND position($1 IN root) > 0";
        Ok(database.query_opt(sql, &[&bob.node_id().serialize().to_vec()]).await?.map(|row| row.get(0)))
    };
    for _ in 0..2 {
        let (before, invoice) = (stored().await?, bob.invoice(5_000_000, "tea").await?);
        let quote = scene.ok(&["payment", "quote", &invoice]);
        let paid = pay(&invoice).await?;
        assert_eq!((paid.status(), paid.fee_msat), (PaymentStatus::Succeeded, quote["fee_msat"].as_i64()));
        let changed = async || Ok(Probe::when(stored().await? != before, (), || "it is unchanged".into()));
        scene.wait_for("the stored memory", 2 * PROMPT, changed).await?;
    }

    let too_much = pay(&bob.invoice(5_000_000_000, "a house").await?).await?;
    assert_eq!(too_much.obstacle(), Obstacle::Balance, "{too_much:?}");
    assert!(too_much.advice.contains("the node can send"), "{too_much:?}");

    let details = v1::InvoiceDetails {
        node_id: bob.node_id().to_string(),
        payment_hash: "11".repeat(32),
        payment_secret: "22".repeat(32),
        ..Default::default()
    };
    let unknown = v1::PayInvoiceRequest { details: Some(details), amount_msat: Some(5000), ..Default::default() };
    let payment_id = scene.leader().await?.1.pay_invoice(unknown).await?.into_inner().payment_id;
    let request = v1::GetPaymentRequest { payment_id, ..Default::default() };
    let part = scene.leader().await?.1.get_payment(request).await?.into_inner().parts.remove(0);
    assert_eq!((part.failed_node_id, part.failure_code), (bob.node_id().to_string(), Some(0x400f)));

    configure(&scene, "\n[routing]\nprobes_per_hour = 3600\nmax_probe_sat = 4321\n").await?;
    let probed = async || {
        let log = scene.leader().await?.0.process().log_tail(200);
        let is_it = |line: &str| ["probed a frequent payee", "4321000", "true"].iter().all(|it| line.contains(it));
        Ok(Probe::when(log.lines().any(is_it), (), || "no probe has reached bob".into()))
    };
    scene.wait_for("a probe by the next leader", PROMPT, probed).await?;

    configure(&scene, &format!("avoid_nodes = [\"{}\"]\n", alice.node_id())).await?;
    for payee in [alice, bob] {
        let refused = pay(&payee.invoice(5_000_000, "tea").await?).await?;
        assert_eq!((refused.obstacle(), refused.parts.len()), (Obstacle::Avoided, 0), "{refused:?}");
    }
    let open =
        v1::OpenChannelRequest { node_id: alice.node_id().to_string(), capacity_sat: 100_000, ..Default::default() };
    let refusal = scene.leader().await?.1.open_channel(open).await.unwrap_err();
    assert!(refusal.message().contains("routing.avoid_nodes"), "{refusal}");
    let address = scene.leader().await?.0.peer_address();
    alice.open_channel(scene.node_id().await?, &address, 500_000, false).await?;
    let refused = async || {
        let closed = alice.closed();
        Ok(Probe::when(closed.iter().any(|why| why.contains("known peers only")), (), || format!("{closed:?}")))
    };
    scene.wait_for("the refusal of alice's channel", PROMPT, refused).await
}

async fn configure(scene: &Scene, lines: &str) -> Result<()> {
    for replica in scene.replicas() {
        fs::write(replica.configuration(), fs::read_to_string(replica.configuration())? + lines)?;
    }
    scene.restart_replicas().await
}
