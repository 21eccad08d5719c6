//! Lets calls wait for the outcome of a payment or of a channel's opening.

use std::{collections::HashMap, time::Duration};

use bitcoin::hashes::{Hash, sha256};
use holdfast_commit::queue::{CommitLock, CommitQueue};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::sweep::sweep_if_full;

/// The waiting calls, by payment id or by the name of a channel.
#[derive(Default)]
pub struct Outcomes(Mutex<HashMap<[u8; 32], watch::Sender<Option<u64>>>>);

/// Gets the number of the commit that contains an outcome.
pub type Watch = watch::Receiver<Option<u64>>;

/// The id for the outcome of a payment to us. One that we send can have the same hash.
pub fn inbound_id(payment_hash: [u8; 32]) -> [u8; 32] {
    sha256::Hash::hash(&payment_hash).to_byte_array()
}

impl Outcomes {
    /// Subscribes to an outcome. Call this before the payment begins, or read the payment's row afterwards.
    pub fn watch(&self, id: [u8; 32]) -> Watch {
        let mut waiting = self.0.lock();
        sweep_if_full(&mut waiting, |sender| !sender.is_closed());
        waiting.entry(id).or_insert_with(|| watch::Sender::new(None)).subscribe()
    }

    /// Waits for the outcome, for at most `patience`. Returns the number of its commit.
    pub async fn wait(mut over: Watch, patience: Duration) -> Option<u64> {
        *tokio::time::timeout(patience, over.wait_for(Option::is_some)).await.ok()?.ok()?
    }

    /// Wakes the waiting calls.
    pub fn notify(&self, _: &CommitLock<'_>, id: &[u8; 32], queue: &CommitQueue) {
        let commit = queue.next_commit();
        if let Some(sender) = self.0.lock().remove(id) {
            sender.send_replace(Some(commit));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_waiters_for_an_id_are_woken() {
        let locked = &CommitLock::for_test();
        let outcomes = Outcomes::default();
        let (a, b, c) = (outcomes.watch([1; 32]), outcomes.watch([1; 32]), outcomes.watch([2; 32]));
        let queue = CommitQueue::default();
        outcomes.notify(locked, &[1; 32], &queue);
        // The commit may begin before they wake up.
        let (commit, _) = queue.pending().take();
        for (over, expected) in [(a, Some(commit)), (b, Some(commit)), (c, None)] {
            assert_eq!(Outcomes::wait(over, Duration::ZERO).await, expected);
        }
    }
}
