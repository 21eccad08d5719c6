//! Keeps the statements of a connection's lookups prepared. Planning a lookup costs Postgres more than running it.

use std::{collections::HashMap, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;
use tokio_postgres::{Client, Error, Row, Statement, types::ToSql};

/// A plan for a small table may scan all of it, and Postgres keeps that plan until it next analyses the table. So a
/// statement is prepared again after this many uses.
const USES: u32 = 256;

#[derive(Default)]
pub(super) struct Lookups(Mutex<HashMap<String, Prepared>>);

#[derive(Default)]
struct Prepared {
    statement: Arc<OnceCell<Statement>>,
    uses: u32,
}

impl Lookups {
    /// `client` must always be the same.
    pub async fn query(&self, client: &Client, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, Error> {
        let statement = self.statement(sql);
        let statement = statement.get_or_try_init(|| client.prepare(sql)).await?;
        // If a migration has changed the type of a column, the statement would fail for ever.
        client.query(statement, params).await.inspect_err(|_| drop(self.lock().remove(sql)))
    }

    fn statement(&self, sql: &str) -> Arc<OnceCell<Statement>> {
        let mut all = self.lock();
        let prepared = all.entry(sql.to_owned()).or_default();
        if prepared.uses == USES {
            *prepared = Prepared::default();
        }
        prepared.uses += 1;
        prepared.statement.clone()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Prepared>> {
        self.0.lock()
    }
}
