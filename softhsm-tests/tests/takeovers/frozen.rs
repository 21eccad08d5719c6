//! A leader freezes and wakes up after another one has taken over: Postgres and the signer refuse it.

use std::time::Instant;

use holdfast_local::Probe;
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};

/// The label of the invoice that the test asks the frozen leader for.
const STALE: &str = "asked of the old leader";

#[tokio::test(flavor = "multi_thread")]
async fn p3_frozen_leader_is_fenced() {
    let scene = Scene::with_channels().await.unwrap();
    let mut stream = scene.stream().await.unwrap();
    stream.settles_after(&scene, Instant::now()).await.unwrap();

    let (old, mut old_client) = scene.leader().await.unwrap();
    let old_term = scene.info().await.unwrap().term;
    old.freeze().unwrap();
    let other = async || {
        let Probe::Ready((leader, client)) = scene.operator().find_leader().await? else {
            return Ok(Probe::Waiting("nobody leads".into()));
        };
        let name = scene.replicas()[leader].name();
        Ok(Probe::when(name != old.name(), client, || format!("{name} leads")))
    };
    let mut new = scene.wait_for("the standby to lead", PROMPT, other).await.unwrap();
    // This call waits in the old leader's socket, and gives it something to write that no other replica writes.
    let request = v1::CreateInvoiceRequest { label: STALE.into(), ..Default::default() };
    let stale = tokio::spawn(async move { old_client.create_invoice(request).await });
    let new_term = scene.info().await.unwrap().term;
    assert!(new_term > old_term);
    // The new leader uses the signer and Postgres before the old one wakes up.
    new.create_invoice(v1::CreateInvoiceRequest::default()).await.unwrap();
    let signed = signed_for(&scene, old.name());
    assert!(signed > 0, "the journal names the caller of each signature");

    old.thaw().unwrap();
    let ended = async || Ok(Probe::when(!old.process().is_running(), (), || "it is still running".into()));
    scene.wait_for("the old leader to end", PROMPT, ended).await.unwrap();
    let exit = old.process().exited().unwrap().unwrap();
    assert!(!exit.success(), "a fenced leader must report an error");

    stale.await.unwrap().expect_err("the old leader must not hand out an invoice");
    let written = scene.payments().await.unwrap().into_iter().find(|payment| payment.label == STALE);
    assert_eq!(written, None, "the old leader must not write");
    assert_eq!(term_of_last_commit(&scene).await, new_term);
    assert_eq!(signed_for(&scene, old.name()), signed, "the signer must refuse the old leader");
    // Nor did it send anything to peers: a channel would be closed, or a balance wrong.
    stream.finish(&scene).await.unwrap();
    assert_eq!(scene.info().await.unwrap().term, new_term, "the new leader must still lead");

    old.start().await.unwrap();
    assert!(!old.leads().await.unwrap(), "it must stand by");
}

/// The number of a replica's calls that the signer has fulfilled.
fn signed_for(scene: &Scene, replica: &str) -> usize {
    let caller = format!("/replica/{replica}");
    let is_fulfilled = |entry: &&serde_json::Value| {
        entry["rule"].is_null() && entry["caller"].as_str().is_some_and(|by| by.ends_with(&caller))
    };
    scene.journal().unwrap().iter().filter(is_fulfilled).count()
}

async fn term_of_last_commit(scene: &Scene) -> i64 {
    let client = scene.postgres().client().await.unwrap();
    client.query_one("SELECT term FROM holdfast.last_batch", &[]).await.unwrap().get(0)
}
