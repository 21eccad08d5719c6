//! Migrates databases of older releases while a leader of the old release keeps working.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use holdfast_model::PaymentStatus;
use holdfast_postgres::server::set;
use holdfast_store::postgres::{PgReader, migrate};
use tokio::time::timeout;
use tokio_postgres::Client;

use crate::server::{Server, until};

const PAYMENTS: i64 = 200_000;

/// The schema of an old release. These files have not changed since.
const SCHEMA_3: [&str; 3] = [
    include_str!("../../migrations/0001_tables.sql"),
    include_str!("../../migrations/0002_commit_batch.sql"),
    include_str!("../../migrations/0003_public_views.sql"),
];

async fn database_of_schema_3(admin: &Client, payments: i64) {
    let version = "CREATE SCHEMA holdfast; CREATE TABLE holdfast.schema_version (
            version integer PRIMARY KEY, name text NOT NULL, applied_at timestamptz NOT NULL DEFAULT now());
        COMMENT ON TABLE holdfast.schema_version IS 'The migrations that this schema has had.';
        INSERT INTO holdfast.schema_version SELECT n, n::text FROM generate_series(1, 3) AS n;";
    let state = format!(
        "UPDATE holdfast.leadership SET term = 1;
         UPDATE holdfast.last_batch SET term = 1;
         INSERT INTO holdfast.payments (payment_hash, direction, kind, status, amount_msat)
             SELECT sha256(n::text::bytea), 'outbound', 'bolt11', 'pending', n FROM generate_series(1, {payments}) AS n;"
    );
    for sql in [version].into_iter().chain(SCHEMA_3).chain([state.as_str()]) {
        admin.batch_execute(sql).await.unwrap();
    }
}

/// Commits payments as the old release does. Returns the number of batches, and how long the longest took.
async fn lead_as_before(client: Client, is_over: Arc<AtomicBool>) -> (i64, Duration) {
    client.batch_execute("SET lock_timeout = 5000; SET statement_timeout = 30000").await.unwrap();
    let commit =
        "SELECT verdict FROM holdfast.commit_batch(1, $1::bigint, NULL, NULL, '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}',
        '{}', '{}', '{}', '{}', '{}', '{}', jsonb_build_array(
            jsonb_build_object('effect', 'payment', 'payment_hash', sha256(($1 * 7919 % 200000)::text::bytea),
                'direction', 'outbound', 'kind', 'bolt11', 'status', 'succeeded'),
            jsonb_build_object('effect', 'payment', 'payment_hash', sha256(('new' || $1)::bytea),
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
    migrate(&server.config()).await.unwrap();
    let schema_15 = "DROP TABLE holdfast.schema_addition, holdfast.receipts;
        DROP TABLE holdfast.ledger, holdfast.ledger_balances, holdfast.paid_twice CASCADE;
        DROP FUNCTION holdfast.add_to_balances, holdfast.keep_ledger, holdfast.book, holdfast.book_part,
            holdfast.book_forward CASCADE;
        DROP FUNCTION holdfast.keep_failed_attempt CASCADE;
        DROP FUNCTION holdfast.order_event, holdfast.withdrawal_event CASCADE;
        DROP FUNCTION holdfast.number_settlement CASCADE;
        DROP FUNCTION holdfast.skip_numbers, holdfast.current_incarnation, holdfast.skip_events_of_copy CASCADE;
        DROP FUNCTION holdfast.apply_row_effect, holdfast.give_owner, holdfast.assign_lost_deposits;
        DROP TABLE holdfast.receipt_demand, holdfast.awaited_receipts, holdfast.import_followed, holdfast.imported_late;
        DROP FUNCTION holdfast.payment_subject, holdfast.lock_out_batches, holdfast.announce_payments,
            holdfast.end_receipt_demand, holdfast.announce_after_rollback, holdfast.seen_at_earlier_node,
            holdfast.number_late_imports, holdfast.number_retry CASCADE;
        ALTER TABLE holdfast.leadership_history DROP collects_receipts;
        CREATE OR REPLACE FUNCTION holdfast.payment_event() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        DROP FUNCTION holdfast.expires_s CASCADE;
        DROP TABLE holdfast.revoked_commitments, holdfast.settled_transactions, holdfast.settled_children;
        DROP FUNCTION holdfast.apply_listed_effect;
        DROP TABLE holdfast.scoped_payments;
        DROP FUNCTION holdfast.list_in_scopes, holdfast.scope_payment, holdfast.scope_key CASCADE;
        DROP FUNCTION holdfast.note_moved_history, holdfast.revoked_checksum;
        ALTER TABLE holdfast.monitors DROP moved_commitments, DROP moved_htlcs;
        DROP TABLE holdfast.imports, holdfast.imported_versions, holdfast.earlier_totals CASCADE;
        DROP FUNCTION holdfast.import_page, holdfast.count_on_above, holdfast.is_htlc;
        ALTER TABLE holdfast.events_pruned DROP incarnation;
        ALTER TABLE holdfast.payments DROP obstacle;
        DROP FUNCTION holdfast.apply_payment_effect;
        ALTER FUNCTION holdfast.merge_payment_effect RENAME TO apply_payment_effect;
        DROP SEQUENCE holdfast.settle_sequence;
        ALTER TABLE holdfast.payments DROP settle_sequence, DROP sealed_preimage, DROP custom_records, DROP heights;
        ALTER TABLE holdfast.payment_keys DROP COLUMN failed_attempt CASCADE;
        INSERT INTO holdfast.payments (payment_id, direction, kind, status)
            VALUES (sha256('p'), 'outbound', 'bolt11', 'failed');
        INSERT INTO holdfast.payment_keys (key, request, payment_id) VALUES ('old', sha256('r'), sha256('p'))";
    admin.batch_execute(schema_15).await.unwrap();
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

/// Tables, constraints, indexes, triggers and functions.
async fn schema(client: &Client) -> Vec<String> {
    let sql = "SELECT concat_ws(' ', attrelid::regclass, attnum, attname, format_type(atttypid, atttypmod), attnotnull)
            FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
            WHERE relnamespace = 'holdfast'::regnamespace AND attnum > 0 AND NOT attisdropped
        UNION ALL SELECT concat_ws(' ', conrelid::regclass, conname, pg_get_constraintdef(oid))
            FROM pg_constraint WHERE connamespace = 'holdfast'::regnamespace
        UNION ALL SELECT pg_get_indexdef(indexrelid) || indisvalid
            FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE relnamespace = 'holdfast'::regnamespace
        UNION ALL SELECT pg_get_triggerdef(t.oid)
            FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid
            WHERE relnamespace = 'holdfast'::regnamespace AND NOT tgisinternal
        UNION ALL SELECT pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace = 'holdfast'::regnamespace
        ORDER BY 1";
    client.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}
