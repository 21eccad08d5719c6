//! Brings the schema up to date.
//!
//! A standby of a new release changes the schema while the leader of the previous release keeps working. So a migration
//! consists of steps. A line that begins with `--@` starts a step and says how to run it:
//!
//! - `--@ short` (also the first step, without such a line): in a transaction, between two of the leader's batches. Payments
//!   wait for it, so it must not read or write large tables.
//! - `--@ long`: a single statement that may run for hours without blocking the leader. It builds an index concurrently,
//!   validates a constraint, or changes a few rows at a time. After a crash it runs again.
//!
//! Migrations make tables and indexes. The folder `schema` has the one current definition of each function, trigger and
//! view, and the newest migration installs all of them after its own steps. To change one, edit it there. Add a migration
//! too, even an empty one, unless the newest one is still unreleased.
//!
//! The new version is recorded after the last step. Until then, programs of the old version can still take over.
//!
//! A migration that only adds is recorded in another table, which older programs ignore, so an operator can go back.

use std::collections::HashSet;
use std::mem;
use std::time::Duration;

use holdfast_postgres::{Deadline, Failure, Patience, PgConfig, Session, answered};

use super::StoreError;
use super::purpose;

/// In order. You may change how a released migration reaches its result, but not the result.
const MIGRATIONS: &[(i32, &str, &str)] = &[
    (1, "tables", include_str!("../../migrations/0001_tables.sql")),
    (2, "commit_batch", include_str!("../../migrations/0002_commit_batch.sql")),
    (3, "public_views", include_str!("../../migrations/0003_public_views.sql")),
    (4, "payments_parts_keys_offers", include_str!("../../migrations/0004_payments_parts_keys_offers.sql")),
    (5, "channel_backups", include_str!("../../migrations/0005_channel_backups.sql")),
    (6, "events", include_str!("../../migrations/0006_events.sql")),
    (7, "archived_monitors", include_str!("../../migrations/0007_archived_monitors.sql")),
    (8, "returned_backups", include_str!("../../migrations/0008_returned_backups.sql")),
    (9, "deposits", include_str!("../../migrations/0009_deposits.sql")),
    (10, "forwards_by_time", include_str!("../../migrations/0010_forwards_by_time.sql")),
    (11, "caches", include_str!("../../migrations/0011_caches.sql")),
    (12, "repeated_forwards", include_str!("../../migrations/0012_repeated_forwards.sql")),
    (13, "keys_of_all_orders", include_str!("../../migrations/0013_keys_of_all_orders.sql")),
    (14, "payments_by_filter", include_str!("../../migrations/0014_payments_by_filter.sql")),
    (15, "plain_descriptions", include_str!("../../migrations/0015_plain_descriptions.sql")),
    (16, "failed_attempts", include_str!("../../migrations/0016_failed_attempts.sql")),
    (17, "ledger", include_str!("../../migrations/0017_ledger.sql")),
    (18, "settle_order", include_str!("../../migrations/0018_settle_order.sql")),
    (19, "payments_by_kind", include_str!("../../migrations/0019_payments_by_kind.sql")),
    (20, "unclaimed_refunds", include_str!("../../migrations/0020_unclaimed_refunds.sql")),
    (21, "other_payees", include_str!("../../migrations/0021_other_payees.sql")),
    (22, "durable_payments", include_str!("../../migrations/0022_durable_payments.sql")),
    (23, "receipts", include_str!("../../migrations/0023_receipts.sql")),
    (24, "order_events", include_str!("../../migrations/0024_order_events.sql")),
    (25, "attempts_in_parts", include_str!("../../migrations/0025_attempts_in_parts.sql")),
    (26, "withdrawal_events", include_str!("../../migrations/0026_withdrawal_events.sql")),
    (27, "any_text", include_str!("../../migrations/0027_any_text.sql")),
    (28, "imported_history", include_str!("../../migrations/0028_imported_history.sql")),
    (29, "channel_totals", include_str!("../../migrations/0029_channel_totals.sql")),
    (30, "payable_invoices", include_str!("../../migrations/0030_payable_invoices.sql")),
    (31, "awaited_receipts", include_str!("../../migrations/0031_awaited_receipts.sql")),
    (32, "late_imports", include_str!("../../migrations/0032_late_imports.sql")),
    (33, "indexes_for_lists", include_str!("../../migrations/0033_indexes_for_lists.sql")),
    (34, "lost_owners", include_str!("../../migrations/0034_lost_owners.sql")),
    (35, "lists_by_sequence", include_str!("../../migrations/0035_lists_by_sequence.sql")),
    (36, "revoked_commitments", include_str!("../../migrations/0036_revoked_commitments.sql")),
    (37, "settled_transactions", include_str!("../../migrations/0037_settled_transactions.sql")),
    (38, "payments_by_scope", include_str!("../../migrations/0038_payments_by_scope.sql")),
    (39, "definitions", include_str!("../../migrations/0039_definitions.sql")),
    (40, "keys_of_attempts", include_str!("../../migrations/0040_keys_of_attempts.sql")),
    (41, "recent_withdrawals", include_str!("../../migrations/0041_recent_withdrawals.sql")),
    (42, "ledger_details", include_str!("../../migrations/0042_ledger_details.sql")),
    (43, "block_proofs", include_str!("../../migrations/0043_block_proofs.sql")),
    (44, "uncompressed_records", include_str!("../../migrations/0044_uncompressed_records.sql")),
];

/// Each file is a short step. A leader commits between two of them, so a new function comes before the file that calls it.
const DEFINITIONS: &[&str] = &[
    include_str!("../../schema/text.sql"),
    include_str!("../../schema/ledger.sql"),
    include_str!("../../schema/receipts.sql"),
    include_str!("../../schema/events.sql"),
    include_str!("../../schema/scopes.sql"),
    include_str!("../../schema/payments.sql"),
    include_str!("../../schema/channels.sql"),
    include_str!("../../schema/wallet.sql"),
    include_str!("../../schema/imports.sql"),
    include_str!("../../schema/commit.sql"),
    include_str!("../../schema/views.sql"),
];

/// The newest migration that older programs cannot work with. Those after it only add.
const LAST_INCOMPATIBLE: i32 = 15;

/// An arbitrary number, the same in all releases.
const MIGRATION_LOCK: i64 = 0x686f_6c64_6d69_6772;

/// The schema that this program is written for.
pub(crate) fn newest() -> i32 {
    // The list is a non-empty constant.
    MIGRATIONS.iter().map(|(version, ..)| *version).max().unwrap_or(0)
}

/// The database's schema, compared with this program's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SchemaState {
    Older,
    Same,
    Newer { database: i32 },
}

pub(crate) async fn state(client: &tokio_postgres::Client) -> Result<SchemaState, Failure> {
    let there: bool =
        client.query_one("SELECT to_regclass('holdfast.schema_version') IS NOT NULL", &[]).await?.try_get(0)?;
    if !there {
        return Ok(SchemaState::Older);
    }
    let (required, applied) = versions(client).await?;
    Ok(compare(required, applied))
}

/// The schema that a program must know to use the database, and the newest migration that the database has had.
async fn versions(client: &tokio_postgres::Client) -> Result<(i32, i32), Failure> {
    let sql = "SELECT COALESCE(max(version), 0), to_regclass('holdfast.schema_addition') IS NOT NULL
        FROM holdfast.schema_version";
    let row = client.query_one(sql, &[]).await?;
    let required: i32 = row.try_get(0)?;
    if !row.try_get::<_, bool>(1)? {
        return Ok((required, required));
    }
    let row = client.query_one("SELECT COALESCE(max(version), 0) FROM holdfast.schema_addition", &[]).await?;
    Ok((required, required.max(row.try_get(0)?)))
}

/// Brings the schema up to date. Waits while the server is down, and while another replica migrates. Refuses a database
/// that is not in UTF8, unless a node lives in it already.
pub async fn migrate(config: &PgConfig) -> Result<(), StoreError> {
    let mut patience = Patience::new("migrate the schema");
    let mut is_retry = false;
    loop {
        match answered(config, MIGRATION, try_migrate(config, mem::replace(&mut is_retry, true))).await {
            Ok(Ok(SchemaState::Newer { database })) => {
                return Err(StoreError::SchemaTooNew { database, program: newest() });
            }
            Ok(outcome) => return outcome.map(drop),
            Err(Failure::Away(why)) => patience.wait(&why).await,
            Err(Failure::Wrong(why)) => return Err(StoreError::Broken(format!("migrating the schema: {why}"))),
        }
    }
}

async fn try_migrate(config: &PgConfig, is_retry: bool) -> Result<Result<SchemaState, StoreError>, Failure> {
    let session = Session::connect(config, purpose::SETUP).await?;
    let client = &session.client;
    let encoding: String = client.query_typed_one("SELECT getdatabaseencoding()::text", &[]).await?.try_get(0)?;
    if encoding != "UTF8" && !has_node(client).await? {
        return Ok(Err(StoreError::Encoding { encoding }));
    }
    update(client, is_retry).await.map(Ok)
}

async fn has_node(client: &tokio_postgres::Client) -> Result<bool, Failure> {
    let has_table = client.query_one("SELECT to_regclass('holdfast.node') IS NOT NULL", &[]).await?.try_get(0)?;
    Ok(has_table && client.query_opt("SELECT FROM holdfast.node", &[]).await?.is_some())
}

async fn update(client: &tokio_postgres::Client, is_retry: bool) -> Result<SchemaState, Failure> {
    let state = state(client).await?;
    if state != SchemaState::Older {
        return Ok(state);
    }
    // Polls, because building an index concurrently waits for all earlier statements, and so also for one that waits for
    // this lock.
    while !client.query_one("SELECT pg_try_advisory_lock($1)", &[&MIGRATION_LOCK]).await?.try_get(0)? {
        tokio::time::sleep(LOOK).await;
    }
    client.batch_execute(PREPARE).await?;
    let (required, database) = versions(client).await?;
    let rows = client.query("SELECT version, step FROM holdfast.schema_step", &[]).await?;
    let done = rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?)));
    let done: HashSet<(i32, i32)> = done.collect::<Result<_, Failure>>()?;

    let mut finish = String::new();
    for (version, name, sql) in MIGRATIONS.iter().filter(|(version, ..)| *version > database) {
        tracing::info!(version, name, "migrating the schema");
        let definitions = if *version == newest() { DEFINITIONS } else { &[] };
        let all = steps(sql).chain(definitions.iter().copied().map(Step::Short));
        for (number, step) in (0..).zip(all).filter(|(number, _)| !done.contains(&(*version, *number))) {
            let record = format!("INSERT INTO holdfast.schema_step VALUES ({version}, {number});");
            run(client, step, &record, is_retry).await?;
        }
        let table = if *version > LAST_INCOMPATIBLE { "schema_addition" } else { "schema_version" };
        finish += &format!("INSERT INTO holdfast.{table} (version, name) VALUES ({version}, '{name}');");
    }
    client.batch_execute(&format!("BEGIN; {finish} DELETE FROM holdfast.schema_step; COMMIT;")).await?;
    tracing::info!(from = database, to = database.max(newest()), "the schema is up to date");
    Ok(compare(required, database.max(newest())))
}

/// Building an index takes long on a large node.
const MIGRATION: Deadline = Deadline { limit: Duration::from_secs(6 * 3600), ..Deadline::BULK };
const LOOK: Duration = Duration::from_millis(100);

const PREPARE: &str = "SET statement_timeout = 0; SET lock_timeout = 0;
    BEGIN;
    CREATE SCHEMA IF NOT EXISTS holdfast;
    CREATE TABLE IF NOT EXISTS holdfast.schema_version (
        version integer PRIMARY KEY, name text NOT NULL, applied_at timestamptz NOT NULL DEFAULT now());
    COMMENT ON TABLE holdfast.schema_version IS 'The migrations that this schema has had.';
    CREATE TABLE IF NOT EXISTS holdfast.schema_addition (
        version integer PRIMARY KEY, name text NOT NULL, applied_at timestamptz NOT NULL DEFAULT now());
    COMMENT ON TABLE holdfast.schema_addition IS 'The migrations that only add, so that older programs still work.';
    CREATE TABLE IF NOT EXISTS holdfast.schema_step (version integer, step integer, PRIMARY KEY (version, step));
    COMMENT ON TABLE holdfast.schema_step IS 'The finished steps of the migration that is under way.';
    COMMIT;";

enum Step<'a> {
    Short(&'a str),
    Long(&'a str),
}

fn steps(migration: &str) -> impl Iterator<Item = Step<'_>> {
    migration.split("--@ ").map(|step| match step.strip_prefix("long\n") {
        Some(statement) => Step::Long(statement),
        None => Step::Short(step.strip_prefix("short\n").unwrap_or(step)),
    })
}

async fn run(client: &tokio_postgres::Client, step: Step<'_>, record: &str, is_retry: bool) -> Result<(), Failure> {
    match step {
        // In one message, so that the server never waits for this replica while it holds a lock.
        Step::Short(sql) => {
            // Not at first, because a step names more tables than it locks, and some vacuums do not give way.
            let without_vacuum = if is_retry { end_vacuums(client, sql).await? } else { String::new() };
            client
                .batch_execute(&format!("BEGIN; {without_vacuum} {BETWEEN_BATCHES}\n{sql}\n{record} COMMIT;"))
                .await?;
        }
        Step::Long(statement) => {
            let unfinished = client.query(UNFINISHED_INDEXES, &[]).await?;
            for row in unfinished {
                client.batch_execute(&format!("DROP INDEX CONCURRENTLY {}", row.try_get::<_, &str>(0)?)).await?;
            }
            client.batch_execute(statement).await?;
            client.batch_execute(record).await?;
        }
    }
    Ok(())
}

/// Returns statements that end the autovacuum of each table that `step` names.
///
/// Postgres cancels an autovacuum only for a session that has waited for `deadlock_timeout`, which a step never does. This
/// lock may wait that long, because payments do not queue behind it. So it also waits out a vacuum against wraparound.
async fn end_vacuums(client: &tokio_postgres::Client, step: &str) -> Result<String, Failure> {
    let named = r"SELECT string_agg(oid::regclass::text, ', ' ORDER BY oid) FROM pg_class
        WHERE relnamespace = 'holdfast'::regnamespace AND relkind = 'r' AND $1 ~ ('\mholdfast\.' || relname || '\M')";
    let tables: Option<String> = client.query_one(named, &[&step]).await?.try_get(0)?;
    let lock = |tables| format!("SET LOCAL lock_timeout = '60s'; LOCK TABLE {tables} IN SHARE UPDATE EXCLUSIVE MODE;");
    Ok(tables.map(lock).unwrap_or_default())
}

/// Every batch holds the leadership row, so this lock excludes them. All later statements queue behind a waiting lock, so it
/// gives up soon and tries again, rather than let payments wait for a long query.
const BETWEEN_BATCHES: &str = "SET LOCAL lock_timeout = 200;
    DO $$ BEGIN
        IF to_regclass('holdfast.leadership') IS NOT NULL THEN
            PERFORM FROM holdfast.leadership FOR UPDATE;
        END IF;
    END $$;";

/// Left over if a replica crashes while it builds an index concurrently.
const UNFINISHED_INDEXES: &str =
    "SELECT i.indexrelid::regclass::text FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid
    WHERE c.relnamespace = 'holdfast'::regnamespace AND NOT i.indisvalid";

fn compare(required: i32, applied: i32) -> SchemaState {
    if required > newest() {
        SchemaState::Newer { database: required }
    } else if applied < newest() {
        SchemaState::Older
    } else {
        SchemaState::Same
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrations_are_numbered_from_one_without_gaps() {
        for (index, (version, ..)) in MIGRATIONS.iter().enumerate() {
            assert_eq!(*version as usize, index + 1);
        }
        assert_eq!(compare(newest() + 1, newest() + 1), SchemaState::Newer { database: newest() + 1 });
        assert_eq!(compare(LAST_INCOMPATIBLE, newest() + 1), SchemaState::Same, "a newer release has only added");
        assert_eq!(compare(LAST_INCOMPATIBLE, newest() - 1), SchemaState::Older);
        assert_eq!(compare(0, 0), SchemaState::Older);
    }
}
