//! Lets the replicas see each other, for the status page. Nothing here decides who leads.
//!
//! Each adds its name to the `application_name` of its reading session. That writes nothing, and ends with the session.

use holdfast_model::ReadError;
use tokio_postgres::types::Type;

use super::read::{HEIGHTS, PgReader};

const PREFIX: &str = "holdfast-read ";
/// Postgres keeps 63 bytes of an `application_name`.
const NAME_BYTES: usize = 63 - PREFIX.len();

/// A frozen replica keeps its session, but falls silent. Postgres may hide that from another role.
const OTHERS: &str = "SELECT substr(application_name, length($1) + 1), pid IN
        (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 2 AND classid::bigint = $2 + 1)
    FROM pg_stat_activity
    WHERE datname = current_database() AND starts_with(application_name, $1)
        AND application_name <> current_setting('application_name')
        AND COALESCE(state_change > now() - interval '10 seconds', true)";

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
    /// Shows this replica to the others under `name`, and lists them.
    pub async fn other_replicas(&self, name: &str) -> Result<Vec<ReplicaRow>, ReadError> {
        let name = format!("{PREFIX}{}", ReplicaRow::shortened(name));
        self.rows_typed("SELECT set_config('application_name', $1, false)", &[(&name, Type::TEXT)], |_| Ok(())).await?;
        let params = [(&PREFIX as _, Type::TEXT), (&HEIGHTS as _, Type::INT4)];
        self.rows_typed(OTHERS, &params, |row| Ok(ReplicaRow { name: row.try_get(0)?, can_take_over: row.try_get(1)? }))
            .await
    }
}
