//! The nodes that operators have blocked, and the journal of that list.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::SystemTime,
};

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::{Message, error::Error, node::v1};

use crate::{
    calls::{Calls, parse},
    commit::kv::BufferedKv,
    ldk::{ChannelManager, Router},
};

/// By node id. Each record is the change that has blocked the node.
const BLOCKED: &str = "blocked-nodes";
/// Every change, by its number.
const JOURNAL: &str = "blocked-nodes-journal";

pub fn is_blocked(kv: &BufferedKv, node: &PublicKey) -> bool {
    kv.get(BLOCKED, &node.to_string()).is_some()
}

pub fn all(kv: &BufferedKv) -> BTreeSet<PublicKey> {
    kv.names(BLOCKED).iter().filter_map(|name| name.parse().ok()).collect()
}

pub struct Blocklist {
    calls: Arc<Calls>,
    kv: Arc<BufferedKv>,
    router: Arc<Router>,
    manager: Arc<ChannelManager>,
    /// The length of the journal. Held during a change.
    changes: Mutex<usize>,
}

impl Blocklist {
    pub(crate) fn load(
        calls: Arc<Calls>,
        kv: Arc<BufferedKv>,
        router: Arc<Router>,
        manager: Arc<ChannelManager>,
    ) -> Self {
        Self { changes: Mutex::new(kv.names(JOURNAL).len()), calls, kv, router, manager }
    }

    pub fn list(&self, history: bool) -> Vec<v1::BlockedNode> {
        let namespace = if history { JOURNAL } else { BLOCKED };
        self.kv.names(namespace).iter().filter_map(|name| self.read(namespace, name)).collect()
    }

    pub async fn set(
        &self,
        node_id: &str,
        blocked: bool,
        reason: String,
        operator: String,
    ) -> Result<v1::BlockedNode, Error> {
        self.calls.must_run()?;
        let node = parse::node_id(node_id)?;
        let (node_id, change_time) = (node.to_string(), Some(SystemTime::now().into()));
        let change = v1::BlockedNode { node_id, blocked, reason, operator, change_time };
        let state = tokio::task::block_in_place(|| self.apply(node, change));
        self.calls.committed().await?;
        Ok(state)
    }

    fn apply(&self, node: PublicKey, change: v1::BlockedNode) -> v1::BlockedNode {
        // Nothing in a change can panic.
        let mut changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        match (self.read(BLOCKED, &change.node_id), change.blocked) {
            (Some(earlier), true) => return earlier,
            (None, false) => return v1::BlockedNode { node_id: change.node_id, ..Default::default() },
            _ => {}
        }
        self.router.set_blocked(node, change.blocked);
        // One commit must have both records.
        self.calls.queue().with_state(|_| {
            let channels = self.manager.list_channels_with_counterparty(&node);
            for unfunded in channels.iter().filter(|channel| change.blocked && channel.funding_txo.is_none()) {
                let why = "this node takes no channels now".to_owned();
                // It fails only if the channel is gone.
                let _ = self.manager.force_close_broadcasting_latest_txn(&unfunded.channel_id, &node, why);
            }
            match change.blocked {
                true => self.kv.put(BLOCKED, &change.node_id, change.encode_to_vec()),
                false => self.kv.delete(BLOCKED, &change.node_id),
            }
            self.kv.put(JOURNAL, &format!("{changes:012}"), change.encode_to_vec());
        });
        *changes += 1;
        tracing::info!(%node, blocked = change.blocked, operator = change.operator, "changed the blocklist");
        change
    }

    fn read(&self, namespace: &str, name: &str) -> Option<v1::BlockedNode> {
        v1::BlockedNode::decode(&self.kv.get(namespace, name)?[..]).ok()
    }
}
