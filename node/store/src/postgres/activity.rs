//! Shows a replica what the other sessions do, for its health and its status page. Nothing here decides who leads.
//!
//! Each replica adds its name to the `application_name` of its reading session. That writes nothing, and ends with the session.
//! A session ends in the same way whether its replica has crashed or was stopped, so one that stops sends a notification.

use holdfast_model::ReadError;
use tokio_postgres::{Row, types::Type};

use super::{
    purpose,
    read::{HEIGHTS, PgReader},
};

pub(super) const PREFIX: &str = "holdfast-read ";
/// Postgres keeps 63 bytes of an `application_name`.
const NAME_BYTES: usize = 63 - PREFIX.len();

/// The channel on which a replica that stops sends its name.
const DEPARTURES: &str = "holdfast_departures";

/// Each replica runs this every second, so it is one statement. Listing the locks is expensive, and Postgres does that only
/// if there is another replica, or a session of the leader that is not known to be idle.
///
/// A frozen replica keeps its session, but falls silent. Postgres may hide that from another role.
const ACTIVITY: &str = "WITH sessions AS (SELECT * FROM pg_stat_activity WHERE datname = current_database()),
        locks AS (SELECT * FROM pg_locks)
    SELECT set_config('application_name', $1::text || $2::text, false),
        CASE WHEN EXISTS (SELECT FROM sessions WHERE application_name = $3 AND state IS DISTINCT FROM 'idle')
            THEN EXISTS (SELECT FROM locks JOIN sessions USING (pid)
                WHERE locktype = 'relation' AND NOT granted AND application_name = $3)
            ELSE false END AS leader_waits,
        EXISTS (SELECT FROM sessions WHERE starts_with(application_name, $1) AND pid <> pg_backend_pid()) AS has_others,
        COALESCE(array_agg(substr(application_name, length($1) + 1)), '{}') AS names,
        COALESCE(array_agg(EXISTS (SELECT FROM locks WHERE locks.pid = sessions.pid
            AND locktype = 'advisory' AND objsubid = 2 AND classid::bigint = $4::int + 1)), '{}') AS can_take_over
    FROM sessions
    WHERE starts_with(application_name, $1) AND application_name <> $1 || $2
        AND COALESCE(state_change > now() - interval '10 seconds', true)";

/// What the other sessions of the database do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Activity {
    /// Whether a query of the leader waits for a table that another session has locked. Payments then reach no commit.
    pub leader_waits_for_table: bool,
    pub other_replicas: Vec<ReplicaRow>,
    /// Whether any other session has a replica's name. Unlike `other_replicas`, this counts silent sessions and our own name.
    pub has_other_sessions: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaRow {
    /// The replica's name, as [`ReplicaRow::shortened`] returns it.
    pub name: String,
    /// Whether it shows, with [`PgReader::show_reach`], that it has the chain and a signer.
    pub can_take_over: bool,
}

impl ReplicaRow {
    /// Shortens a name that is too long for Postgres. It keeps the instance, which tells a group's machines apart.
    pub fn shortened(name: &str) -> &str {
        if name.len() <= NAME_BYTES {
            return name;
        }
        let instance = name.split_once('/').map_or(name, |(_, instance)| instance);
        instance.get(..NAME_BYTES).unwrap_or(instance)
    }
}

impl PgReader {
    /// Shows this replica to the others under `name`, and returns what they do.
    pub async fn activity(&self, name: &str) -> Result<Activity, ReadError> {
        let name = ReplicaRow::shortened(name);
        let leaders_reader = format!("holdfast-{}", purpose::READ_OWN.name);
        let decode = |row: &Row| {
            let names: Vec<String> = row.try_get("names")?;
            let rows = names.into_iter().zip(row.try_get::<_, Vec<bool>>("can_take_over")?);
            Ok(Activity {
                leader_waits_for_table: row.try_get("leader_waits")?,
                has_other_sessions: row.try_get("has_others")?,
                other_replicas: rows.map(|(name, can_take_over)| ReplicaRow { name, can_take_over }).collect(),
            })
        };
        let activity = self.lookup(ACTIVITY, &[&PREFIX, &name, &leaders_reader, &HEIGHTS], decode).await?.pop();
        activity.ok_or_else(|| ReadError::Broken("Postgres gave no row about its sessions".into()))
    }

    /// Tells the other replicas that this one stops on purpose, and takes its session off their lists.
    pub async fn announce_departure(&self, name: &str) -> Result<(), ReadError> {
        let sql = "SELECT set_config('application_name', 'holdfast-leaving', false), pg_notify($1, $2)";
        let name = ReplicaRow::shortened(name);
        self.rows_typed(sql, &[(&DEPARTURES, Type::TEXT), (&name, Type::TEXT)], |_| Ok(())).await.map(drop)
    }

    /// The shortened names of the replicas that have stopped on purpose since the last call.
    pub async fn departures(&self) -> Result<Vec<String>, ReadError> {
        self.notifications(DEPARTURES).await
    }
}
