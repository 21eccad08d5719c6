//! Migrates databases of older releases while a leader of the old release keeps working.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use holdfast_model::PaymentStatus;
use holdfast_postgres::server::set;
use holdfast_store::postgres::{PgReader, migrate};
use tokio::time::timeout;
use tokio_postgres::Client;

use crate::schema::{files, schema};
use crate::server::{Server, until};

const PAYMENTS: i64 = 200_000;

/// Runs the migrations up to `version`, as the release with that schema did. The real schema's `name` is `holdfast`.
pub async fn database_of_schema(admin: &Client, name: &str, version: usize) {
    let versions = format!(
        "CREATE SCHEMA holdfast; CREATE TABLE holdfast.schema_version (
            version integer PRIMARY KEY, name text NOT NULL, applied_at timestamptz NOT NULL DEFAULT now());
        INSERT INTO holdfast.schema_version SELECT n, n::text FROM generate_series(1, {version}) AS n;"
    );
    admin.batch_execute(&versions.replace("holdfast", name)).await.unwrap();
    for file in &files("migrations")[..version] {
        for step in std::fs::read_to_string(file).unwrap().replace("holdfast", name).split("--@") {
            admin.batch_execute(step.trim_start_matches(" long").trim_start_matches(" short")).await.unwrap();
        }
    }
}

async fn database_of_schema_3(admin: &Client, payments: i64) {
    database_of_schema(admin, "holdfast", 3).await;
    let state = format!(
        "UPDATE holdfast.leadership SET term = 1;
         UPDATE holdfast.last_batch SET term = 1;
         INSERT INTO holdfast.payments (payment_hash, direction, kind, status, amount_msat)
             SELECT sha256(n::text::bytea), 'outbound', 'bolt11', 'pending', n FROM generate_series(1, {payments}) AS n;"
    );
    admin.batch_execute(&state).await.unwrap();
}

/// Commits payments as the old release does. Returns the number of batches, and how long the longest took.
async fn lead_as_before(client: Client, is_over: Arc<AtomicBool>) -> (i64, Duration) {
    client.batch_execute("SET lock_timeout = 5000; SET statement_timeout = 30000").await.unwrap();
    let commit =
        "SELECT verdict FROM holdfast.commit_batch(1, $1::bigint, NULL, NULL, '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}',
        '{}', '{}', '{}', '{}', '{}', '{}', jsonb_build_array(
            jsonb_build_object('effect', 'payment', 'payment_hash', sha256(($1 * 7919 % 200000)::text::bytea),
                'payment_id', sha256(($1 * 7919 % 200000)::text::bytea),
                'direction', 'outbound', 'kind', 'bolt11', 'status', 'succeeded'),
            jsonb_build_object('effect', 'payment', 'payment_hash', sha256(('new' || $1)::bytea),
                'payment_id', sha256(('new' || $1)::bytea),
                'direction', 'inbound', 'kind', 'bolt11', 'status', 'pending')))";
    let commit = client.prepare(commit).await.unwrap();
    let (mut sequence, mut longest) = (0i64, Duration::ZERO);
    while !is_over.load(Ordering::Relaxed) {
        sequence += 1;
        let begin = Instant::now();
        let row = client.query_one(&commit, &[&sequence]).await.unwrap();
        longest = longest.max(begin.elapsed());
        assert_eq!(row.get::<_, &str>(0), "committed");
    }
    (sequence, longest)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_old_database_is_migrated_while_its_leader_works() {
    let server = Server::quick().await;
    let admin = server.admin().await;
    database_of_schema_3(&admin, PAYMENTS).await;
    let is_over = Arc::new(AtomicBool::new(false));
    let leader = tokio::spawn(lead_as_before(server.admin().await, is_over.clone()));

    // The first standby dies halfway, then two migrate at once.
    let config = server.config();
    let first = tokio::spawn(async move { migrate(&config).await });
    until(&admin, "SELECT to_regclass('holdfast.schema_step') IS NOT NULL").await;
    until(&admin, "SELECT EXISTS (SELECT FROM holdfast.schema_step)").await;
    first.abort();
    let version = admin.query_one("SELECT max(version) FROM holdfast.schema_version", &[]).await.unwrap();
    assert_eq!(version.get::<_, i32>(0), 3, "replicas of the old release may lead until the migration is complete");
    let begin = Instant::now();
    let config = server.config();
    let (second, third) = tokio::join!(migrate(&config), migrate(&config));
    second.and(third).unwrap();
    is_over.store(true, Ordering::Relaxed);
    let (commits, longest) = leader.await.unwrap();
    println!("{PAYMENTS} payments: {:?}; {commits} commits meanwhile, the longest took {longest:?}", begin.elapsed());
    assert!(longest < Duration::from_secs(1), "a commit took {longest:?}");

    let rows = "SELECT count(*), count(*) FILTER (WHERE payment_id = payment_hash),
        count(*) FILTER (WHERE status = 'succeeded') FROM holdfast.payments";
    let rows = admin.query_one(rows, &[]).await.unwrap();
    let (all, named, succeeded): (i64, i64, i64) = (rows.get(0), rows.get(1), rows.get(2));
    assert_eq!((all, named), (PAYMENTS + commits, PAYMENTS + commits));
    assert!(succeeded > 0);

    admin.batch_execute("CREATE DATABASE fresh").await.unwrap();
    migrate(&server.config_of("fresh")).await.unwrap();
    let (old, new) = (schema(&admin).await, schema(&server.admin_of("fresh").await).await);
    assert_eq!(old, new, "not the schema of a new database");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_does_not_wait_for_autovacuum() {
    let server = Server::start(&["fsync=off", "autovacuum_naptime=1"]).await;
    let admin = server.admin().await;
    set(&admin, "autovacuum", "off").await;
    database_of_schema_3(&admin, 20_000).await;
    // With these, the vacuum takes minutes.
    let slow =
        "ALTER TABLE holdfast.payments SET (autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1)";
    admin.batch_execute(slow).await.unwrap();
    set(&admin, "autovacuum", "on").await;
    let has_begun = "SELECT EXISTS (SELECT FROM pg_stat_progress_vacuum WHERE relid = 'holdfast.payments'::regclass)";
    until(&admin, has_begun).await;
    // This one goes on, but no further one begins.
    set(&admin, "autovacuum", "off").await;

    timeout(Duration::from_secs(25), migrate(&server.config())).await.unwrap().unwrap();
    assert!(server.log().contains("canceling autovacuum task"), "{}", server.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_only_adds_keeps_old_keys_and_lets_the_release_before_it_lead() {
    let server = Server::quick().await;
    let admin = server.admin().await;
    database_of_schema(&admin, "holdfast", 15).await;
    let failed = "INSERT INTO holdfast.payments (payment_id, direction, kind, status)
            VALUES (sha256('p'), 'outbound', 'bolt11', 'failed');
        INSERT INTO holdfast.payment_keys (key, request, payment_id) VALUES ('old', sha256('r'), sha256('p'))";
    admin.batch_execute(failed).await.unwrap();
    for _ in 0..2 {
        migrate(&server.config()).await.unwrap();
    }
    // The release before asks only this.
    let version = admin.query_one("SELECT max(version) FROM holdfast.schema_version", &[]).await.unwrap();
    assert_eq!(version.get::<_, i32>(0), 15);

    admin.batch_execute("UPDATE holdfast.payments SET status = 'pending'").await.unwrap();
    let attempt = PgReader::new(server.config()).attempt("old").await.unwrap().unwrap();
    assert_eq!(attempt.status, PaymentStatus::Failed);
}
