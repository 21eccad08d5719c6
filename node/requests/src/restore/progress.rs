//! The count that lets the signers notice lost commits, and the waits until they have recorded it.

use std::{mem, time::Duration};

use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_proto::{error::Error, signer::v1::Progress};
use tokio::time::timeout;

use super::{Restore, State};

pub(super) const COUNT: (&str, &str) = ("signer", "progress");
/// How often the count grows while the node is busy.
const PACE: Duration = Duration::from_secs(1);
/// How long an answer waits for the signers to record the count. It must not depend on them.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same for a failure, which does depend on them.
const PATIENCE_FOR_FAILURE: Duration = Duration::from_secs(10);
/// How long a transaction waits for that before its signature. It holds up the wallet's other transactions meanwhile.
const PATIENCE_FOR_SEND: Duration = Duration::from_secs(5);

impl Restore {
    /// Notes that a request was carried out. The signers hear of it within a second.
    pub fn changed(&self) {
        self.state().has_changed = true;
    }

    /// The same, and waits for them. For what no channel's state would show: withdrawals and addresses.
    pub async fn witnessed(&self) {
        let next = self.state().count.saturating_add(1);
        self.is_reported_within(next, PATIENCE).await;
    }

    /// Notes a failure that a client may refund. Call it after the change, or under the commit queue's mutex.
    pub fn failed(&self) {
        let mut state = self.state();
        (state.has_changed, state.covers_failures) = (true, state.count.saturating_add(1));
    }

    /// Waits until the signers would notice a database that lacks a failure, and so could still pay.
    pub async fn failures_witnessed(&self) -> Result<(), Error> {
        let count = self.state().covers_failures;
        match self.is_reported_within(count, PATIENCE_FOR_FAILURE).await {
            true => Ok(()),
            false => Err(Error::unavailable("no signer has recorded the outcome yet: repeat the call")),
        }
    }

    /// Makes the next signature wait for a new report. Call it after you have stored the record of a pending transaction,
    /// and if the signers have not recorded a report.
    pub fn renew_witness(&self) {
        let mut state = self.state();
        state.covers_sends = state.count.saturating_add(1);
    }

    /// Waits until the signers would notice a database that lacks a pending transaction, and so would pay it again.
    /// Returns false if that takes too long, or if the node is held.
    pub async fn may_sign_sends(&self) -> bool {
        let count = self.state().covers_sends;
        self.behind().is_none() && self.is_reported_within(count, PATIENCE_FOR_SEND).await && self.behind().is_none()
    }

    async fn is_reported_within(&self, next: u64, patience: Duration) -> bool {
        if *self.reported.borrow() >= next {
            return true;
        }
        self.changed();
        self.wanted.notify_one();
        let mut reported = self.reported.subscribe();
        timeout(patience, reported.wait_for(|count| *count >= next)).await.is_ok()
    }

    /// Completes when it is time to call [`Self::advance`].
    pub async fn due(&self) {
        let _ = timeout(PACE, self.wanted.notified()).await;
    }

    /// Raises the count if the node has done something. Commit it before you report the result.
    pub fn advance(&self, next_indexes: [u32; 2]) -> Option<Progress> {
        let mut state = self.state();
        let has_changed = mem::take(&mut state.has_changed) || state.indexes != next_indexes;
        if !has_changed || state.ahead.is_some() || state.unknown_payment.is_some() {
            return None;
        }
        let (count, [next_receive_index, next_change_index]) = (state.count.saturating_add(1), next_indexes);
        self.set_count(&mut state, count);
        state.indexes = next_indexes;
        Some(Progress { count, next_receive_index, next_change_index })
    }

    /// Notes that the signers have recorded this result of [`Self::advance`].
    pub fn reported(&self, progress: Progress) {
        self.reported.send_replace(progress.count);
    }

    pub(super) fn set_count(&self, state: &mut State, count: u64) {
        state.count = count;
        self.kv.put(COUNT.0, COUNT.1, count.to_be_bytes().to_vec());
    }
}

pub(super) fn stored_count(kv: &BufferedKv) -> u64 {
    Progress::possible_count(stored::read_or_skip(kv, COUNT.0, COUNT.1, stored::be_u64).unwrap_or(0))
}
