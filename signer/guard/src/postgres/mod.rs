//! The store in a Postgres database, which several signers share.
//!
//! A commit is one call of the function `guard.append` in `schema.sql`, and so takes one round trip. It counts only when
//! the server has confirmed it without a warning: otherwise it may be missing on the synchronous standby, and be lost in
//! a failover.

mod archive;

use std::{
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use holdfast_ops::progress;
use holdfast_postgres::{Deadline, Failure, Purpose, SeenCommit, Session, answered, committed};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    runtime::{Builder, Runtime},
    time,
};
use tokio_postgres::{
    Row,
    types::{ToSql, Type},
};

use super::{
    config::{Copies, PostgresGuard},
    store::{Archive, Changes, Commit, GuardStore, Name, Page, READ_BYTES, StoreError},
};

/// How often to look for a newer primary.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Records in a database. Other signers may use it at the same time.
pub struct PostgresStore {
    connections: Arc<Connections>,
    /// Whether `read` waits until the synchronous standby has what it returns.
    confirms: bool,
    /// Each holder of [`LOCK`] has a clone.
    locks: Arc<()>,
    /// `None` only during drop.
    runtime: Option<Runtime>,
}

struct Connections {
    guard: PostgresGuard,
    /// Sessions that no call is using.
    idle: Mutex<Vec<Session>>,
}

/// No timeouts, because a commit that waits for its standby must not be cancelled.
const PURPOSE: Purpose = Purpose {
    name: "guard",
    settings: "-c statement_timeout=0 -c lock_timeout=0 -c idle_session_timeout=0 -c jit=off",
    reads_standby: false,
};

const HAS_TABLES: &str = "SELECT to_regclass('guard.journal') IS NOT NULL";

/// The name of the configuration's table.
const TABLE: &str = "guard.postgres";

/// The advisory lock that commits share, and that an overdue defence takes for itself.
const LOCK: i64 = i64::from_be_bytes(*b"hf-guard");
/// How often a commit tries again meanwhile. If it waited in the server, it could wait for its own signer.
const LOCKED_OUT: Duration = Duration::from_millis(10);

/// Returns null while another signer has the lock.
const APPEND: &str =
    "SELECT CASE WHEN $6 OR pg_try_advisory_xact_lock_shared($7) THEN guard.append($1, $2, $3, $4, $5) END";

/// One statement, so one snapshot. Rows without a name are pages.
///
/// The snapshot may contain a commit of another signer that the standby does not have: after a cancelled wait or a crash
/// of the server, Postgres shows such commits. They must not become known here. The signer would hand out marks of them,
/// and after a failover, every signer would miss them and refuse to sign. So if there is news, this statement writes
/// something too. Its own commit then waits for the standby, which receives all earlier commits first.
const READ: &str = "SELECT number, NULL::bytea, page,
        CASE WHEN $2 AND number > $1 THEN pg_logical_emit_message(true, 'holdfast', ''::text) END
    FROM guard.journal WHERE number IN ($1, (SELECT max(number) FROM guard.journal))
    UNION ALL
    SELECT number, name, body, NULL FROM guard.record
    WHERE number > $1 AND $1 < (SELECT max(number) FROM guard.journal)";

const NEWEST: &str = "SELECT number, 0::bigint FROM guard.journal ORDER BY number DESC LIMIT 1";

const JOURNAL: &str = "SELECT number, page FROM (
        SELECT number, page, sum(length(page)) OVER (ORDER BY number) - length(page) AS bytes_before
        FROM (SELECT number, page FROM guard.journal WHERE number > $1 ORDER BY number LIMIT $2) AS pages
    ) AS sized WHERE bytes_before < $3 ORDER BY number";

/// The SQL that prepares a database. `role` is the signers' role, which must exist.
pub fn schema(role: &str) -> String {
    let quoted = format!("\"{}\"", role.replace('"', "\"\""));
    include_str!("schema.sql").replace("\"holdfast_signer\"", &quoted)
}

impl PostgresStore {
    /// Opens an empty store for a new node. Fails if it belongs to a node already.
    pub fn create(guard: &PostgresGuard) -> Result<Self, StoreError> {
        let store = Self::connect(guard, true)?;
        match store.is_empty()? {
            true => Ok(store),
            false => Err(unavailable(format!("{guard} already has the guard of a node, which is never replaced"))),
        }
    }

    /// Opens the store of an existing node. Fails if it is empty, because then its records were lost (P8).
    pub fn open(guard: &PostgresGuard) -> Result<Self, StoreError> {
        let store = Self::connect(guard, true)?;
        store.must_exist()?;
        if guard.copies == Copies::One {
            tracing::warn!(
                "guard.postgres.copies is \"one\": if you lose that copy, every channel of the node has to be closed"
            );
        }
        Ok(store)
    }

    /// Opens the store for reading only. It writes nothing, so it may return commits that could still be lost.
    pub fn look(guard: &PostgresGuard) -> Result<Self, StoreError> {
        let store = Self::connect(guard, false)?;
        store.must_exist()?;
        Ok(store)
    }

    fn connect(guard: &PostgresGuard, confirms: bool) -> Result<Self, StoreError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("guard-store")
            .enable_all()
            .build()
            .map_err(|error| unavailable(format!("cannot start its thread: {error}")))?;
        if guard.servers.servers.len() > 1 {
            // An old primary that nobody has stopped still answers reads, so no failure would lead to the new one.
            let servers = guard.servers.clone();
            runtime.spawn(async move {
                loop {
                    time::sleep(POLL_INTERVAL).await;
                    // Seeing a newer timeline ends the sessions on older ones. Failures are reported by the calls.
                    let _ = holdfast_postgres::look(&servers).await;
                }
            });
        }
        let connections = Arc::new(Connections { guard: guard.clone(), idle: Mutex::default() });
        Ok(Self { connections, confirms, locks: Arc::default(), runtime: Some(runtime) })
    }

    fn must_exist(&self) -> Result<(), StoreError> {
        match self.is_empty()? {
            false => Ok(()),
            true => Err(unavailable(format!(
                "{} is empty; with an empty guard, the signer would sign revoked states: see docs/how-to/recover.md",
                self.connections.guard
            ))),
        }
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        let rows = self.query("SELECT NOT EXISTS (SELECT FROM guard.journal)", vec![])?;
        rows.first().map_or(Ok(true), |row| column(row, 0))
    }

    /// Keeps this signer from moving to another cluster that lacks this commit. The guard itself notices a copy in which
    /// another commit has that number.
    fn saw_commit(&self, number: u64) {
        let position = (i64::try_from(number).unwrap_or(i64::MAX), 0);
        self.connections.guard.servers.timeline.saw_commit(SeenCommit { position, newest: NEWEST });
    }

    /// Runs one statement, and returns its rows when it is committed.
    fn query(&self, sql: &'static str, parameters: Vec<Parameter>) -> Result<Vec<Row>, StoreError> {
        let connections = Arc::clone(&self.connections);
        self.wait_for(async move { connections.query(sql, &parameters).await })
    }

    /// Blocks the calling thread, which may belong to another runtime.
    fn wait_for<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<T, StoreError> {
        // Only drop takes the runtime.
        let Some(runtime) = &self.runtime else { return Err(unavailable("it was closed")) };
        let (answer, answered) = mpsc::sync_channel(1);
        runtime.spawn(progress::waiting("the guard's connections", async move {
            let _ = answer.send(task.await);
        }));
        match progress::recv(&answered) {
            Some(answer) => answer.map_err(unavailable),
            None => Err(unavailable("the statement's task ended without an answer")),
        }
    }
}

impl GuardStore for PostgresStore {
    fn read(&self, since: u64) -> Result<Changes, StoreError> {
        let rows = self.query(READ, vec![at_most(since), (Box::new(self.confirms), Type::BOOL)])?;
        let mut changes = Changes::default();
        for row in &rows {
            let body: Vec<u8> = column(row, 2)?;
            if let Some(name) = column::<Option<&[u8]>>(row, 1)? {
                changes.records.push((Name::from_key(name)?, body));
                continue;
            }
            // Never negative: the table has a check.
            let number = column::<i64>(row, 0)?.unsigned_abs();
            self.saw_commit(number);
            if number == since {
                changes.since = Some(body.clone());
            }
            if changes.newest.as_ref().is_none_or(|(newest, _)| *newest < number) {
                changes.newest = Some((number, body));
            }
        }
        Ok(changes)
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        if i64::try_from(commit.number).is_err() {
            return Err(StoreError::Damaged(format!("journal: commit {} exceeds 2^63 - 1", commit.number)));
        }
        loop {
            let (names, bodies): (Vec<_>, Vec<_>) =
                commit.records.iter().map(|(name, body)| (name.key(), body.clone())).unzip();
            let parameters = vec![
                at_most(commit.after),
                at_most(commit.number),
                (Box::new(commit.page.clone()), Type::BYTEA),
                (Box::new(names), Type::BYTEA_ARRAY),
                (Box::new(bodies), Type::BYTEA_ARRAY),
                (Box::new(Arc::strong_count(&self.locks) > 1), Type::BOOL),
                (Box::new(LOCK), Type::INT8),
            ];
            let rows = self.query(APPEND, parameters)?;
            let row = rows.first().ok_or_else(|| unavailable("guard.append has returned nothing"))?;
            match column::<Option<bool>>(row, 0)? {
                Some(true) => {
                    self.saw_commit(commit.number);
                    return Ok(true);
                }
                Some(false) => return Ok(false),
                None => thread::sleep(LOCKED_OUT),
            }
        }
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        let rows = self.query(JOURNAL, vec![at_most(since), at_most(limit as u64), at_most(READ_BYTES as u64)])?;
        rows.iter().map(|row| Ok((column::<i64>(row, 0)?.unsigned_abs(), column(row, 1)?))).collect()
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn lock_out_others(&self, lease: Duration) -> Result<Box<dyn Send>, StoreError> {
        let connections = Arc::clone(&self.connections);
        let session = self.wait_for(async move { connections.lock(lease).await })?;
        Ok(Box::new((session, Arc::clone(&self.locks))))
    }

    fn archive(&self) -> Option<&dyn Archive> {
        Some(self)
    }
}

impl Drop for PostgresStore {
    fn drop(&mut self) {
        // A plain drop would wait for the thread, which panics inside an async task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

type Parameter = (Box<dyn ToSql + Sync + Send>, Type);

impl Connections {
    async fn query(&self, sql: &str, parameters: &[Parameter]) -> Result<Vec<Row>, Failure> {
        committed(&self.guard.servers, async {
            let idle = self.idle().pop();
            if let Some(session) = idle {
                match self.run(session, sql, parameters).await {
                    // The session may have ended since its last use. Every statement here can be repeated.
                    Err(Failure::Away(why)) => {
                        tracing::info!("trying again with a new connection to the guard: {why}");
                        // If it has stalled, the others may have too, and each would cost a call several seconds.
                        self.idle().clear();
                    }
                    done => return done,
                }
            }
            self.run(self.connect().await?, sql, parameters).await
        })
        .await
    }

    /// The lock ends with the session. The server ends that after `lease`, even if this signer is frozen.
    async fn lock(&self, lease: Duration) -> Result<Session, Failure> {
        let session = Session::connect(&self.guard.servers, PURPOSE).await?;
        let deadline = Deadline { limit: Deadline::COMMIT.limit + lease, ..Deadline::COMMIT };
        let (wait_ms, lease_ms) = (deadline.limit.as_millis(), lease.as_millis());
        let sql = format!(
            "SET lock_timeout = {wait_ms}; SET idle_session_timeout = {lease_ms}; SELECT pg_advisory_lock({LOCK})"
        );
        let locked = async { session.client.batch_execute(&sql).await.map_err(Failure::from) };
        answered(&self.guard.servers, deadline, locked).await?;
        Ok(session)
    }

    async fn connect(&self) -> Result<Session, Failure> {
        let session = Session::connect(&self.guard.servers, PURPOSE).await?;
        if !session.client.query_typed_one(HAS_TABLES, &[]).await?.try_get::<_, bool>(0)? {
            let why = "the database has no tables for the guard: see docs/how-to/postgres.md#the-guard";
            return Err(Failure::Away(why.into()));
        }
        session.must_keep(self.guard.copies, TABLE).await?;
        Ok(session)
    }

    async fn run(&self, session: Session, sql: &str, parameters: &[Parameter]) -> Result<Vec<Row>, Failure> {
        let parameters: Vec<_> =
            parameters.iter().map(|(value, kind)| (&**value as &(dyn ToSql + Sync), kind.clone())).collect();
        let rows =
            session.durably(Some(self.guard.copies), TABLE, session.client.query_typed(sql, &parameters)).await?;
        self.idle().push(session);
        Ok(rows)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Session>> {
        self.idle.lock()
    }
}

/// A number, or the largest one that Postgres has.
fn at_most(number: u64) -> Parameter {
    (Box::new(i64::try_from(number).unwrap_or(i64::MAX)), Type::INT8)
}

fn column<'a, T: tokio_postgres::types::FromSql<'a>>(row: &'a Row, at: usize) -> Result<T, StoreError> {
    row.try_get(at).map_err(|error| unavailable(Failure::from(error)))
}

fn unavailable(why: impl ToString) -> StoreError {
    StoreError::Unavailable(why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_schema_quotes_the_role() {
        assert!(schema("holdfast_signer") == include_str!("schema.sql"));
        let other = schema("a \"role\"");
        assert!(other.contains("TO \"a \"\"role\"\"\";") && !other.contains("holdfast_signer\""));
    }
}
