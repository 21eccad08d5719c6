//! Memory and processor time of our programs, and the size of the database.

use std::collections::BTreeMap;

use anyhow::Result;
use holdfast_local::{Deployment, used::Used};
use serde::Serialize;

/// Holdfast's own processes.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Programs {
    pub leader: Used,
    pub standby: Used,
    pub signer: Used,
}

#[derive(Clone, Debug, Serialize)]
pub struct Database {
    /// The whole database, with its catalogue and free space.
    pub bytes: i64,
    /// The node's tables, with their indexes.
    pub tables: BTreeMap<String, Table>,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Table {
    pub rows: i64,
    pub bytes: i64,
}

impl Programs {
    pub async fn look(deployment: &Deployment) -> Result<Self> {
        let (leader, _) = deployment.leader().await?;
        let standby = deployment.standby().await?;
        Ok(Self {
            leader: Used::by(leader.process())?,
            standby: Used::by(standby.process())?,
            signer: Used::by(deployment.signer().process())?,
        })
    }
}

impl Database {
    pub async fn look(deployment: &Deployment) -> Result<Self> {
        const TABLES: &str = "SELECT c.relname, pg_total_relation_size(c.oid) FROM pg_class c \
                              WHERE c.relnamespace = 'holdfast'::regnamespace AND c.relkind = 'r'";
        let client = deployment.postgres().client().await?;
        let bytes = client.query_one("SELECT pg_database_size(current_database())", &[]).await?.get(0);
        let mut tables = BTreeMap::new();
        for row in client.query(TABLES, &[]).await? {
            let name: String = row.get(0);
            let rows = client.query_one(&format!("SELECT count(*) FROM holdfast.\"{name}\""), &[]).await?.get(0);
            tables.insert(name, Table { rows, bytes: row.get(1) });
        }
        Ok(Self { bytes, tables })
    }

    pub fn rows(&self) -> i64 {
        self.tables.values().map(|table| table.rows).sum()
    }

    /// What was added since `before`. Tables that have not changed are left out.
    pub fn since(&self, before: &Self) -> Self {
        let added = self.tables.iter().map(|(name, now)| {
            let was = before.tables.get(name).copied().unwrap_or_default();
            (name.clone(), Table { rows: now.rows - was.rows, bytes: now.bytes - was.bytes })
        });
        let tables = added.filter(|(_, table)| table.rows != 0 || table.bytes != 0).collect();
        Self { bytes: self.bytes - before.bytes, tables }
    }
}
