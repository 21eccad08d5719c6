//! Keeps the operators' roles in Postgres, so that a replica without the table `[operators]` widens nobody's rights.
//!
//! A leader with the table stores it. A replica without it follows the stored one while it stands by, and takes it from
//! the loaded node when it leads. If none is stored, the node has never had roles, and every operator is an admin.
//! But a database that is empty or held after an earlier leader may have lost the roles, or a later change of them. So
//! operators may then only read.

use std::{convert::Infallible, sync::Arc, time::Duration};

use holdfast_api::Roles;
use holdfast_leader::{LightningNode, Warm};
use holdfast_model::ReadError;
use holdfast_ops::{outage::Outage, tick};
use holdfast_store::postgres::StoreError;

use super::{RETRY, Replica};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Replica {
    /// Drop this before a takeover, because it may read from a server that lags.
    pub(super) async fn follow_roles(&self) -> Infallible {
        if self.config.operators.is_some() {
            std::future::pending::<()>().await;
        }
        let damage = Outage::default();
        loop {
            // Another loop reports an outage of Postgres.
            if let Ok(record) = self.read_roles().await {
                match self.adopt_roles(record.as_deref()) {
                    Err(error) if damage.failed() => tracing::error!("{error}"),
                    Ok(()) | Err(_) => {}
                }
            }
            tick::next(POLL_INTERVAL).await;
        }
    }

    async fn read_roles(&self) -> Result<Option<Vec<u8>>, ReadError> {
        // A new database has no tables yet.
        if self.reader.node().await?.is_none() {
            return Ok(None);
        }
        let key = LightningNode::roles_key();
        let records = self.reader.records(&key.primary).await?;
        Ok(records.into_iter().find(|(name, _)| *name == key.key).map(|(_, record)| record))
    }

    /// Settles the roles of a new leader that has none of its own.
    pub(super) fn load_roles(&self, loaded: &Warm) -> Result<(), StoreError> {
        if self.config.operators.is_some() {
            return Ok(());
        }
        self.adopt_roles(loaded.record(&LightningNode::roles_key()))
    }

    /// Whether a replica without the table takes over a database that no leader has claimed, although the node has had one.
    /// A missing channel manager would not show that, because an idle new node has stored none.
    pub(super) async fn may_have_lost_database(&self, term: u64) -> bool {
        if self.config.operators.is_some() || term == 1 {
            return false;
        }
        loop {
            // Another loop reports an outage of Postgres.
            match self.reader.node().await {
                Ok(node) => return node.is_none(),
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    /// Lowers the roles of a replica without the table. The leader stores the result, so a restart does not raise them.
    pub(super) fn grant_only_reading(&self) {
        let Some(roles) = self.operators.roles().filter(|_| self.config.operators.is_none()) else { return };
        let lowered = roles.at_most_reading();
        if lowered != roles {
            tracing::error!(
                "operators may only read, because the database may have lost their roles: add the table [operators] to \
                 the configuration"
            );
            self.operators.adopt(lowered);
        }
    }

    /// Does the same for a hold that begins later, as when a peer proves that the whole node is an old copy. Never ends.
    pub(super) async fn grant_only_reading_once_held(self: Arc<Self>, node: Arc<LightningNode>) {
        node.restore().until_held().await;
        self.grant_only_reading();
        self.store_roles(&node).await;
        std::future::pending().await
    }

    /// No leader deletes the record. If it vanishes, the database has lost it, and the roles that we know still hold.
    fn adopt_roles(&self, record: Option<&[u8]>) -> Result<(), StoreError> {
        if record.is_some() || self.operators.roles().is_none() {
            self.operators.adopt(parse(record)?);
        }
        Ok(())
    }

    /// Stores the roles in force, unless the node has never had any. Needs a running commit loop.
    pub(super) async fn store_roles(&self, node: &LightningNode) {
        let Some(roles) = self.operators.roles() else { return };
        if self.config.operators.is_some() || roles != Roles::all_admins() {
            // Cannot fail: it has only texts.
            node.keep_roles(serde_json::to_vec(&roles).expect("the roles are valid JSON")).await;
        }
    }
}

fn parse(record: Option<&[u8]>) -> Result<Roles, StoreError> {
    let Some(record) = record else { return Ok(Roles::all_admins()) };
    serde_json::from_slice(record).map_err(|_| {
        StoreError::Damaged("the operators' roles do not parse: give this replica the table [operators]".into())
    })
}

#[cfg(test)]
mod tests {
    use holdfast_proto::roles::OperatorRole;

    use super::*;

    #[test]
    fn p8_only_a_node_without_the_record_has_no_roles() {
        assert_eq!(parse(None).unwrap().role_of("eve"), OperatorRole::Admin);
        let record = br#"{"unlisted":"none","roles":{"shop":"invoice"},"screeners":["shop"]}"#;
        let roles = parse(Some(record)).unwrap();
        assert_eq!(["shop", "eve"].map(|name| roles.role_of(name)), [OperatorRole::Invoice, OperatorRole::None]);
        assert_eq!(serde_json::to_vec(&roles).unwrap(), record);
        for length in 0..record.len() {
            assert!(matches!(parse(Some(&record[..length])), Err(StoreError::Damaged(_))), "{length}");
        }
    }
}
