//! Whether a server could lose a commit that it has confirmed.

use std::future::Future;

use serde::Deserialize;
use tokio_postgres::Row;

use crate::session::{Failure, Session};

/// Where the second copy of each commit is kept, so that it is not lost with one machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Copies {
    /// Postgres: each commit waits for a synchronous standby.
    #[default]
    Standby,
    /// The provider, who replicates the disk below Postgres.
    Managed,
    /// There is no second copy.
    One,
}

/// The settings that a server's operator can change while our sessions are open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Durability {
    fsync: bool,
    has_standby: bool,
}

impl Durability {
    /// Returns one row on a primary, and none on a standby.
    ///
    /// Aurora commits to a storage service of its own, and has no parameter for `fsync`, so the value says nothing there.
    /// Other providers copy a disk, which holds only what Postgres has flushed, so [`Copies::Managed`] still needs `fsync`.
    pub const QUERY: &str = "SELECT current_setting('fsync') = 'on' OR to_regproc('aurora_version') IS NOT NULL,
            current_setting('synchronous_standby_names') <> ''
        WHERE NOT pg_is_in_recovery()";

    pub fn of(row: &Row) -> Result<Self, Failure> {
        Ok(Self { fsync: row.try_get(0)?, has_standby: row.try_get(1)? })
    }

    /// Whether the server's commits wait for a synchronous standby.
    pub fn waits_for_standby(self) -> bool {
        self.has_standby
    }

    /// Why the server keeps less than `copies`, with the remedy. `table` is the name of the configuration's table.
    pub fn lack(self, copies: Copies, table: &str) -> Option<String> {
        if !self.fsync {
            return Some("the server would lose commits in a power failure: set its fsync to on".into());
        }
        (copies == Copies::Standby && !self.has_standby).then(|| {
            format!("the server has no synchronous standby: set its synchronous_standby_names, or {table}.copies")
        })
    }
}

impl Session {
    /// Fails if the server keeps less than `copies`.
    pub async fn must_keep(&self, copies: Copies, table: &str) -> Result<(), Failure> {
        let row = self.client.query_typed_one(Durability::QUERY, &[]).await?;
        Durability::of(&row)?.lack(copies, table).map_or(Ok(()), |why| Err(Failure::Away(why)))
    }

    /// Runs one statement of this session, and returns its answer only if its commit cannot be lost. The statement must
    /// be sent when it is first polled, so that the check follows it in the same round trip.
    pub async fn durably<T>(
        &self,
        copies: Option<Copies>,
        table: &str,
        statement: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, Failure> {
        // The server answers the check after the commit. An operator may remove the standby from the settings while the
        // commit waits for it, and that ends the wait.
        let check = async {
            match copies {
                Some(copies) => self.must_keep(copies, table).await,
                None => Ok(()),
            }
        };
        let (answer, kept) = tokio::join!(biased; statement, check);
        let answer = answer?;
        // So does an operator who cancels the wait. The server then sends a warning before the answer's end.
        if self.warned() {
            return Err(Failure::Away("the server sent a warning during the commit".into()));
        }
        kept.map(|()| answer)
    }
}
