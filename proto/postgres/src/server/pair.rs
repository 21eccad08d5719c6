//! A primary whose commits wait for its standby.

use tokio_postgres::Client;

use super::{Server, cluster::HAS_SYNCHRONOUS_STANDBY, until};
use crate::PgConfig;

pub struct Pair {
    pub primary: Server,
    pub standby: Server,
    /// The standby's connection string for the primary.
    wire: String,
}

impl Pair {
    /// Gives `primary` a synchronous standby.
    pub async fn of(primary: Server) -> Self {
        let standby = Server::standby_of(&primary).await;
        let wire = standby.admin().await.query_one("SHOW primary_conninfo", &[]).await.unwrap().get(0);
        let admin = primary.admin().await;
        set(&admin, "synchronous_standby_names", "*").await;
        until(&admin, HAS_SYNCHRONOUS_STANDBY).await;
        Self { primary, standby, wire }
    }

    pub fn config(&self) -> PgConfig {
        let mut config = self.primary.config();
        config.servers.extend(self.standby.config().servers);
        config
    }

    /// Separates the standby from the primary, whose commits then wait.
    pub async fn cut(&self) {
        set(&self.standby.admin().await, "primary_conninfo", "").await;
        until(&self.primary.admin().await, "SELECT NOT EXISTS (SELECT FROM pg_stat_replication)").await;
    }

    pub async fn mend(&self) {
        set(&self.standby.admin().await, "primary_conninfo", &self.wire).await;
    }

    pub async fn promote(&self) {
        assert!(self.standby.cluster.promote().await.unwrap(), "{}", self.standby.log());
    }
}

/// Changes a setting of a running server.
pub async fn set(admin: &Client, name: &str, value: &str) {
    admin.batch_execute(&format!("ALTER SYSTEM SET {name} = '{}'", value.replace('\'', "''"))).await.unwrap();
    admin.execute("SELECT pg_reload_conf()", &[]).await.unwrap();
}
