//! Asks each configured server how it is set up, for `holdfast doctor`. Needs no rights beyond those of the node's role.

use std::time::{Duration, SystemTime};

use holdfast_postgres::{Failure, NewestTimeline, PgConfig, PgServer, Purpose, Refusal, Session};
use tokio::time::timeout;

/// What one server says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerFacts {
    /// Absent on a standby.
    pub timeline: Option<i64>,
    /// The `system_identifier`. Absent if the login may not read it.
    pub cluster: Option<i64>,
    /// Why this process does not use the server, if it does not.
    pub refusal: Option<Refusal>,
    pub now: SystemTime,
    /// `fsync` and `full_page_writes` are on.
    pub survives_power_failure: bool,
    pub has_checksums: bool,
    pub waits_for_standby: bool,
    pub connected_standbys: i64,
    pub archives: bool,
    /// The newest attempt to archive a file of the log has failed, or files have been waiting for minutes. Never set
    /// while `archive_mode` is off.
    pub archive_fails: bool,
    /// A replication slot that nobody reads, and that may keep any amount of log.
    pub abandoned_slot: Option<String>,
    pub free_connections: i64,
    pub is_read_only: bool,
    /// Of the node's database, such as `UTF8`.
    pub encoding: String,
    /// How many transactions have begun since the oldest snapshot of a session in that database. Autovacuum has none.
    pub snapshot_age: i32,
    /// A table or function of the node's that this login may not use as a leader would.
    pub forbidden: Option<String>,
    /// The server's process that still has the leader's lock, although its idle session should have timed out.
    pub stuck_lock_holder: Option<i32>,
}

const PATIENCE: Duration = Duration::from_secs(3);

/// Not read-only, so that it sees the server's own setting.
const DOCTOR: Purpose =
    Purpose { name: "doctor", settings: "-c statement_timeout=3000 -c jit=off", reads_standby: true };

/// Aurora fails when asked for the position of its log.
const FACTS: &str = "SELECT clock_timestamp(),
    current_setting('fsync') = 'on' AND current_setting('full_page_writes') = 'on',
    current_setting('data_checksums') = 'on',
    current_setting('synchronous_standby_names') <> '',
    (SELECT count(*) FROM pg_stat_replication),
    current_setting('archive_mode') <> 'off' AND (COALESCE(current_setting('archive_library', true), '') <> ''
        OR current_setting('archive_command') !~ '^ *(:|(/usr)?(/bin/)?true)? *$'),
    current_setting('archive_mode') <> 'off' AND (SELECT COALESCE(last_failed_time > COALESCE(last_archived_time, '-infinity'), false)
        OR CASE WHEN pg_is_in_recovery() OR to_regproc('aurora_version') IS NOT NULL THEN false
            WHEN pg_current_wal_lsn() - '0/0' <= backlog THEN false
            ELSE COALESCE(last_archived_wal, '') < pg_walfile_name(pg_current_wal_lsn() - backlog)
                AND GREATEST(last_archived_time, pg_postmaster_start_time()) < now() - interval '4 minutes' END
        FROM pg_stat_archiver, LATERAL (SELECT 3 * pg_size_bytes(current_setting('wal_segment_size'))) AS b (backlog)),
    (SELECT min(slot_name::text) FROM pg_replication_slots
        WHERE NOT active AND current_setting('max_slot_wal_keep_size') = '-1'),
    LEAST(current_setting('max_connections')::bigint - current_setting('superuser_reserved_connections')::bigint
            - (SELECT sum(numbackends) FROM pg_stat_database),
        (SELECT NULLIF(rolconnlimit, -1) - (SELECT count(*) FROM pg_stat_activity WHERE usename = session_user)
            FROM pg_roles WHERE rolname = session_user),
        (SELECT NULLIF(datconnlimit, -1) - numbackends FROM pg_database JOIN pg_stat_database USING (datname)
            WHERE datname = current_database())),
    current_setting('transaction_read_only') = 'on',
    getdatabaseencoding()::text,
    (SELECT COALESCE(max(age(backend_xmin)), 0) FROM pg_stat_activity
        WHERE datname = current_database() AND usesysid IS NOT NULL),
    (SELECT min(name) FROM (
        SELECT relname::text AS name FROM pg_class WHERE relnamespace = to_regnamespace('holdfast') AND relkind = 'r'
            AND NOT (has_table_privilege(oid, 'SELECT') AND has_table_privilege(oid, 'INSERT')
                AND has_table_privilege(oid, 'UPDATE') AND has_table_privilege(oid, 'DELETE'))
        UNION ALL SELECT proname::text FROM pg_proc
            WHERE pronamespace = to_regnamespace('holdfast') AND NOT has_function_privilege(oid, 'EXECUTE')) lacking),
    (SELECT min(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
        WHERE locktype = 'advisory' AND granted AND datname = current_database() AND application_name = 'holdfast-lock'
            AND state = 'idle' AND state_change < now() - interval '5 seconds')";

impl ServerFacts {
    /// How the error of [`Self::of`] begins if the server has neither answered nor refused in time.
    pub const LATE: &str = "no answer within";

    /// Uses a connection of its own, which does not affect the search for the primary.
    pub async fn of(server: &PgServer, config: &PgConfig) -> Result<Self, String> {
        let alone = PgConfig { servers: vec![server.clone()], timeline: NewestTimeline::default(), ..config.clone() };
        match timeout(PATIENCE, Self::ask(&alone, &config.timeline)).await {
            Ok(facts) => facts.map_err(|failure| failure.to_string().replacen(&format!("{server}: "), "", 1)),
            Err(_) => Err(format!("{} {} s", Self::LATE, PATIENCE.as_secs())),
        }
    }

    async fn ask(config: &PgConfig, seen: &NewestTimeline) -> Result<Self, Failure> {
        let session = Session::connect(config, DOCTOR).await?;
        let row = session.client.query_typed_one(FACTS, &[]).await?;
        Ok(Self {
            timeline: session.timeline,
            cluster: session.cluster,
            refusal: seen.refusal(&session),
            now: row.try_get(0)?,
            survives_power_failure: row.try_get(1)?,
            has_checksums: row.try_get(2)?,
            waits_for_standby: row.try_get(3)?,
            connected_standbys: row.try_get(4)?,
            archives: row.try_get(5)?,
            archive_fails: row.try_get(6)?,
            abandoned_slot: row.try_get(7)?,
            free_connections: row.try_get(8)?,
            is_read_only: row.try_get(9)?,
            encoding: row.try_get(10)?,
            snapshot_age: row.try_get(11)?,
            forbidden: row.try_get(12)?,
            stuck_lock_holder: row.try_get(13)?,
        })
    }
}
