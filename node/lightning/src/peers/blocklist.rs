//! The nodes that operators have blocked, and the journal of that list.

use std::{collections::BTreeSet, sync::Arc, time::SystemTime};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_gossip::Router;
use holdfast_proto::{Message, error::Error, node::v1};
use holdfast_requests::calls::{Calls, parse};
use parking_lot::Mutex;

use crate::ldk::ChannelManager;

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
    pub fn load(calls: Arc<Calls>, kv: Arc<BufferedKv>, router: Arc<Router>, manager: Arc<ChannelManager>) -> Self {
        Self { changes: Mutex::new(kv.names(JOURNAL).len()), calls, kv, router, manager }
    }

    pub fn list(&self, history: bool) -> Vec<v1::BlockedNode> {
        if history {
            let change = |name: &String| stored::read_or_skip(&self.kv, JOURNAL, name, parse_change);
            return self.kv.names(JOURNAL).iter().filter_map(change).collect();
        }
        self.kv.names(BLOCKED).iter().filter_map(|node_id| block_of(&self.kv, node_id)).collect()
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
        let mut changes = self.changes.lock();
        match (block_of(&self.kv, &change.node_id), change.blocked) {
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
}

/// Returns the change that has blocked a node. A damaged record blocks it too, and shows its error as the reason.
fn block_of(kv: &BufferedKv, node_id: &str) -> Option<v1::BlockedNode> {
    stored::read(kv, BLOCKED, node_id, parse_change).unwrap_or_else(|damaged| {
        let reason = damaged.to_string();
        Some(v1::BlockedNode { node_id: node_id.to_owned(), blocked: true, reason, ..Default::default() })
    })
}

fn parse_change(bytes: &[u8]) -> Option<v1::BlockedNode> {
    v1::BlockedNode::decode(bytes).ok().filter(|change| !change.node_id.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_whose_record_is_damaged_stays_blocked_and_listed() {
        let node = PublicKey::from_slice(&[2; 33]).unwrap();
        let kv = BufferedKv::new(Arc::default(), []);
        assert_eq!(block_of(&kv, &node.to_string()), None);
        for bytes in [vec![], vec![0xff]] {
            kv.put(BLOCKED, &node.to_string(), bytes);
            let listed = block_of(&kv, &node.to_string()).unwrap();
            assert!(is_blocked(&kv, &node) && listed.blocked);
            assert!(listed.reason.contains(&format!("blocked-nodes/{node} is damaged")));
        }
    }
}
