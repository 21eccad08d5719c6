//! Lets the leader's collector of receipts and its clients share one call to the signers and one commit.
//!
//! A shop that waits for a deposit asks for its receipt just when the collector does. So a client waits for the collector's
//! question, and takes the receipt from here. The database answers for each receipt that is not here.

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_commit::{queue::CommitQueue, written_rows::WrittenRow};
use holdfast_model::{Direction, PaymentStatus, Receipt};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

/// Gateways ask for a receipt within moments. With this many, all are forgotten.
const REMEMBERED: usize = 3000;
/// After an outage, the collector asks for many receipts at once. A client then gets its own sooner by asking itself.
const PATIENCE: Duration = Duration::from_millis(250);

/// The receipts that this leader has fetched lately, or is fetching.
pub struct RecentReceipts {
    queue: Arc<CommitQueue>,
    /// By payment hash, each with the number of a commit after which it is durable.
    kept: Mutex<HashMap<[u8; 32], (Receipt, u64)>>,
    question: Mutex<Option<Question>>,
}

/// The collector's newest question to the signers.
struct Question {
    hashes: Vec<[u8; 32]>,
    /// Closes when the question has ended.
    is_open: watch::Receiver<()>,
}

/// Clients wait for the collector's question until this is dropped.
pub struct Asking {
    _is_open: watch::Sender<()>,
}

impl RecentReceipts {
    pub(crate) fn new(queue: Arc<CommitQueue>) -> Self {
        Self { queue, kept: Mutex::default(), question: Mutex::default() }
    }

    /// Notes that the collector asks for these receipts. Keep the result until you have called [`Self::keep`].
    pub fn ask(&self, hashes: &[[u8; 32]]) -> Asking {
        let (sender, is_open) = watch::channel(());
        *self.question.lock() = Some(Question { hashes: hashes.to_vec(), is_open });
        Asking { _is_open: sender }
    }

    /// Waits briefly for the end of the collector's question, if that has one of these hashes. They must be sorted.
    pub async fn answered(&self, hashes: &[[u8; 32]]) {
        let is_shared = |question: &&Question| question.hashes.iter().any(|hash| hashes.binary_search(hash).is_ok());
        let is_open = self.question.lock().as_ref().filter(is_shared).map(|question| question.is_open.clone());
        if let Some(mut is_open) = is_open {
            let _ = timeout(PATIENCE, is_open.changed()).await;
        }
    }

    /// Remembers receipts. Call it after you have pushed them onto the commit queue.
    pub fn keep(&self, receipts: &[Receipt]) {
        let commit = self.queue.next_commit();
        let mut kept = self.kept.lock();
        if kept.len() >= REMEMBERED {
            kept.clear();
        }
        kept.extend(receipts.iter().map(|receipt| (receipt.payment_hash, (receipt.clone(), commit))));
    }

    /// Adds the known receipts for `hashes` to `found`, and removes their hashes.
    pub fn take_known(&self, hashes: &mut Vec<[u8; 32]>, found: &mut FoundReceipts) {
        let (committed, kept) = (self.queue.commits(), self.kept.lock());
        hashes.retain(|hash| {
            let Some((receipt, commit)) = kept.get(hash) else { return true };
            found.receipts.push(receipt.clone());
            found.needs_commit |= *commit > committed;
            false
        });
    }

    /// Asks for the rows of these payments with the commit that announces them, which gives them their settle sequence.
    pub fn announced_rows(&self, hashes: &[[u8; 32]]) -> Vec<WrittenRow> {
        let request =
            |hash: &[u8; 32]| self.queue.written_rows.request(*hash, Direction::Inbound, PaymentStatus::Succeeded);
        hashes.iter().map(request).collect()
    }
}

/// The receipts that a client's call has found so far.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FoundReceipts {
    pub receipts: Vec<Receipt>,
    /// Whether one of them is not durable yet, so that the client must not see it (P2).
    pub needs_commit: bool,
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    const PAID: [u8; 32] = [1; 32];
    const OTHER: [u8; 32] = [2; 32];

    #[tokio::test(start_paused = true)]
    async fn a_client_waits_only_briefly_and_only_for_a_question_about_its_own_payment() {
        let recent = RecentReceipts::new(Arc::default());
        assert!(recent.answered(&[PAID]).now_or_never().is_some());
        let asking = recent.ask(&[PAID]);
        assert!(recent.answered(&[OTHER]).now_or_never().is_some());
        let mut answered = pin!(recent.answered(&[PAID, OTHER]));
        assert!(answered.as_mut().now_or_never().is_none());
        drop(asking);
        assert!(recent.answered(&[PAID]).now_or_never().is_some());
        let _next = recent.ask(&[PAID]);
        assert!(answered.now_or_never().is_some(), "a late receipt is asked for again and again");
        let began = Instant::now();
        recent.answered(&[PAID]).await;
        assert_eq!(began.elapsed(), PATIENCE);
    }

    #[test]
    fn p2_a_shared_receipt_needs_its_commit() {
        let queue = Arc::new(CommitQueue::default());
        let recent = RecentReceipts::new(queue.clone());
        let receipts = vec![Receipt { payment_hash: PAID, amount_msat: 5000, signature: [3; 64] }];
        let (earlier, _) = queue.pending().take();
        recent.keep(&receipts);
        let (own, _) = queue.pending().take();
        for (commit, needs_commit) in [(earlier, true), (own, false)] {
            queue.mark_committed(commit);
            let (mut hashes, mut found) = (vec![PAID, OTHER], FoundReceipts::default());
            recent.take_known(&mut hashes, &mut found);
            assert_eq!(hashes, [OTHER]);
            assert_eq!(found, FoundReceipts { receipts: receipts.clone(), needs_commit });
        }
    }
}
