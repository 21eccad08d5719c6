//! A measurement, not a test: `cargo test --workspace --test deployments -- --ignored --nocapture ledger_cost`.
//!
//! Triggers book payments inside the commit that ends them, so booking adds no round trip. On two busy cores, they take 0.5 ms
//! for a payment, or 5 to 8 % of the time in commits. That leaves out the leader's check of the ledger.

use std::time::Duration;

use holdfast_local::Outcome;
use holdfast_softhsm_tests::Scene;

/// Compares the time in the ledger's triggers with the time of all commits, and with the time of the whole run.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_the_ledgers_share_of_a_payment() {
    const RUN: Duration = Duration::from_secs(30);
    let scene = Scene::with_channels().await.unwrap();
    scene.postgres().administer("ALTER SYSTEM SET track_functions = 'pl'").await.unwrap();
    scene.postgres().administer("SELECT pg_reload_conf()").await.unwrap();
    let stream = scene.stream().await.unwrap();
    tokio::time::sleep(RUN).await;
    let (sent, _) = stream.finish(&scene).await.unwrap();
    let paid: Vec<_> = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Succeeded { .. })).collect();
    // A session reports its statistics when it ends.
    scene.restart_replicas().await.unwrap();

    let client = scene.postgres().client().await.unwrap();
    let each_ms = async |functions: &[&str]| {
        let query = "SELECT sum(total_time) FROM pg_stat_user_functions WHERE funcname::text = ANY($1)";
        client.query_one(query, &[&functions]).await.unwrap().get::<_, f64>(0) / paid.len() as f64
    };
    let (ledger_ms, commits_ms) = (each_ms(&["book_part", "book_forward"]).await, each_ms(&["commit_batch"]).await);
    let run_ms = RUN.as_secs_f64() * 1000.0 / paid.len() as f64;
    println!("{} payments, one each {run_ms:.1} ms", paid.len());
    println!("for each: {ledger_ms:.3} ms in the ledger's triggers, {commits_ms:.3} ms in all commits");
}
