//! A leader hands over while payments flow, and none of them fails. It refuses to if its standby could not take over.

use std::{cell::Cell, time::Instant};

use futures::future::join_all;
use holdfast_local::{Client, Outcome, Probe, Replica, wait::wait_for};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};

#[tokio::test(flavor = "multi_thread")]
async fn p3_handover_passes_the_lead_and_fails_no_payment() {
    let scene = Scene::with_channels().await.unwrap();
    let (first, _) = scene.leader().await.unwrap();
    let mut stream = scene.stream().await.unwrap();
    stream.settles_after(&scene, Instant::now()).await.unwrap();

    let ask = async |mut client: Client| client.handover(v1::HandoverRequest::default()).await;
    scene.operator().ask("a handover", PROMPT, ask).await.unwrap();
    let (second, _) = scene.leader().await.unwrap();
    assert_ne!(second.name(), first.name());
    stream.settles_after(&scene, Instant::now()).await.unwrap();
    let (sent, summary) = stream.finish(&scene).await.unwrap();
    let failed: Vec<_> = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Failed { .. })).collect();
    assert!(failed.is_empty(), "{summary:?}: {failed:?}");

    scene.ledger_is_equal().await.unwrap();
    a_failed_rehearsal_stops_a_handover_unless_it_is_forced(&scene, second, first).await;
}

/// `standby` has handed over, and starts again.
async fn a_failed_rehearsal_stops_a_handover_unless_it_is_forced(scene: &Scene, leader: &Replica, standby: &Replica) {
    // The leader does not notice that an open channel has lost its monitor, and only LDK's reading of the manager does.
    let lose_monitor = "UPDATE holdfast.monitors SET archived_at = now()
        WHERE channel_id = (SELECT channel_id FROM holdfast.monitors ORDER BY 1 LIMIT 1)";
    let database = scene.postgres().client().await.unwrap();
    database.batch_execute(lose_monitor).await.unwrap();
    standby.process().wait_exit(PROMPT).unwrap();
    standby.start().await.unwrap();
    // The end of the last payment may have written the whole monitor again.
    database.batch_execute(lose_monitor).await.unwrap();

    leader.process().logged("a standby could not take over", 2 * PROMPT).await.unwrap();
    let names_cause = async || {
        let report = String::from_utf8(scene.cli(&["doctor"]).stdout)?;
        let is_found = report.contains("standby-rehearsal") && report.contains("Missing ChannelMonitor");
        Ok(Probe::when(is_found, (), || report))
    };
    scene.wait_for("the doctor to name the cause", PROMPT, names_cause).await.unwrap();
    let refusal = scene.fails(&["leader", "handover"]);
    assert!(refusal.contains("standby-rehearsal") && refusal.contains("--force"), "{refusal}");
    assert_eq!(scene.leader().await.unwrap().0.name(), leader.name());

    // No replica can lead after this.
    scene.skip_last_ledger_check();
    scene.ok(&["leader", "handover", "--force"]);
    let exit = standby.process().wait_exit(PROMPT).unwrap();
    assert_eq!(exit.code(), Some(65), "the rehearsal was wrong: {}", standby.process().log_tail(10));
}

/// Requests that are under way ask the signer after the next leader has raised the term.
#[tokio::test(flavor = "multi_thread")]
async fn p3_a_leader_that_hands_over_while_clients_make_invoices_exits_with_69() {
    let scene = Scene::with_channels().await.unwrap();
    let (first, mut leader) = scene.leader().await.unwrap();
    let made = Cell::new(0);
    let clients = join_all(vec![leader.clone(); 100].into_iter().map(async |mut client| {
        loop {
            match client.create_invoice(v1::CreateInvoiceRequest::default()).await {
                Ok(_) => made.set(made.get() + 1),
                Err(status) => return status,
            }
        }
    }));
    let handover = async {
        let is_busy =
            async || Ok(if made.get() < 100 { Probe::Waiting(format!("{}", made.get())) } else { Probe::Ready(()) });
        wait_for("100 invoices", PROMPT, is_busy).await.unwrap();
        leader.handover(v1::HandoverRequest::default()).await.unwrap();
    };
    let (refusals, ()) = tokio::join!(clients, handover);

    assert_eq!(first.process().wait_exit(PROMPT).unwrap().code(), Some(69), "{}", first.process().log_tail(10));
    // A call that meets the closing connection gets no answer. Tonic then makes a status of its own, which has a source.
    let answers: Vec<_> = refusals.iter().filter(|status| std::error::Error::source(*status).is_none()).collect();
    assert!(!answers.is_empty() && answers.iter().all(|it| it.code() == tonic::Code::Unavailable), "{refusals:?}");
    assert_ne!(scene.leader().await.unwrap().0.name(), first.name());
}
