//! LDK's broadcaster. Broadcasts a transaction only after committing a state that knows about it.

use std::sync::Arc;

use bitcoin::Transaction;
use lightning::chain::chaininterface::BroadcasterInterface;

use super::queue::CommitQueue;

/// Pushes transactions onto the commit queue. The commit loop broadcasts them after the commit.
///
/// If a commitment were broadcast immediately and the replica crashed, the next leader would load the channel as open.
/// Its next payment would revoke the commitment that is about to be mined, and the peer could take everything.
pub struct BufferedBroadcaster {
    queue: Arc<CommitQueue>,
}

impl BufferedBroadcaster {
    pub fn new(queue: Arc<CommitQueue>) -> Self {
        Self { queue }
    }
}

impl BroadcasterInterface for BufferedBroadcaster {
    fn broadcast_transactions(&self, transactions: &[&Transaction]) {
        if transactions.is_empty() {
            return;
        }
        let closes = transactions.iter().filter_map(|tx| self.queue.close_records().record(tx));
        let mut pending = self.queue.pending();
        pending.closes.extend(closes);
        pending.packages.push(transactions.iter().map(|tx| (*tx).clone()).collect());
        drop(pending);
        self.queue.wake();
    }
}
