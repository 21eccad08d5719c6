//! Gives a call the payment row that it has waited for. Postgres numbers and dates each row, so the answer needs a read.
//! That read travels with the commit, which saves the call a round trip.

use std::collections::HashMap;

use holdfast_model::{Direction, Effect, PaymentRow, PaymentStatus};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A payment's id and direction.
type RowKey = ([u8; 32], Direction);

/// The rows that calls wait for.
#[derive(Default)]
pub struct WrittenRows(Mutex<HashMap<RowKey, Request>>);

struct Request {
    status: PaymentStatus,
    answer: oneshot::Sender<PaymentRow>,
}

impl WrittenRows {
    /// Asks for a row as soon as a commit gives it this status. Call it before you push that change.
    ///
    /// If the payment fails first, the request ends without a row: a later success would belong to another attempt.
    pub fn request(&self, payment_id: [u8; 32], direction: Direction, status: PaymentStatus) -> WrittenRow {
        let (answer, row) = oneshot::channel();
        let mut requests = self.0.lock();
        // Calls that only read make requests too, and no commit may follow to remove them.
        if requests.len() == requests.capacity() {
            requests.retain(|_, request| !request.answer.is_closed());
        }
        requests.insert((payment_id, direction), Request { status, answer });
        WrittenRow(row)
    }

    /// Takes the requests that the commit of these effects will answer.
    pub(crate) fn take_due(&self, effects: &[Effect]) -> DueRows {
        let mut requests = self.0.lock();
        requests.retain(|_, request| !request.answer.is_closed());
        let mut due = HashMap::new();
        for effect in effects {
            // An announcement completes the row of a success with its settle sequence.
            if let Effect::Receipts { announced, .. } = effect {
                due.extend(announced.iter().filter_map(|id| requests.remove_entry(&(*id, Direction::Inbound))));
            }
            let Effect::Payment(change) = effect else { continue };
            let key = (change.payment_id, change.direction);
            if requests.get(&key).is_some_and(|request| request.status == change.status) {
                due.extend(requests.remove_entry(&key));
            } else if change.status == PaymentStatus::Failed {
                requests.remove(&key);
            }
        }
        DueRows(due)
    }
}

/// Receives a row when its commit is durable.
pub struct WrittenRow(oneshot::Receiver<PaymentRow>);

impl WrittenRow {
    /// Call it after the commit. If it returns `None`, read the row from the store.
    pub fn take(mut self) -> Option<PaymentRow> {
        self.0.try_recv().ok()
    }
}

/// The requests that one commit answers.
pub(crate) struct DueRows(HashMap<RowKey, Request>);

impl DueRows {
    pub(crate) fn payment_ids(&self) -> Vec<[u8; 32]> {
        self.0.keys().map(|(id, _)| *id).collect()
    }

    /// Call it once the commit is durable (P2), and before its waiters wake.
    pub(crate) fn answer(mut self, rows: Vec<PaymentRow>) {
        for row in rows {
            if let Some(request) = self.0.remove(&(row.payment_id, row.direction)) {
                // The caller may have gone away.
                let _ = request.answer.send(row);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{PaymentChange, PaymentKind};

    use super::*;

    const ID: [u8; 32] = [1; 32];

    fn is_due(rows: &WrittenRows, direction: Direction, statuses: &[PaymentStatus]) -> bool {
        let effect = |status| Effect::Payment(PaymentChange::new(ID, direction, PaymentKind::Bolt11, status));
        let effects: Vec<_> = statuses.iter().copied().map(effect).collect();
        rows.take_due(&effects).payment_ids() == [ID]
    }

    #[test]
    fn a_row_is_read_once_with_the_commit_that_gives_it_the_awaited_status() {
        let rows = WrittenRows::default();
        let _row = rows.request(ID, Direction::Outbound, PaymentStatus::Succeeded);
        assert!(!is_due(&rows, Direction::Outbound, &[PaymentStatus::Pending]));
        assert!(!is_due(&rows, Direction::Inbound, &[PaymentStatus::Failed, PaymentStatus::Succeeded]));
        assert!(is_due(&rows, Direction::Outbound, &[PaymentStatus::Succeeded]));
        assert!(!is_due(&rows, Direction::Outbound, &[PaymentStatus::Succeeded]));
    }

    #[test]
    fn a_failed_attempt_never_gets_the_success_of_the_next_one() {
        let rows = WrittenRows::default();
        let _row = rows.request(ID, Direction::Outbound, PaymentStatus::Succeeded);
        let retried = [PaymentStatus::Failed, PaymentStatus::Pending, PaymentStatus::Succeeded];
        assert!(!is_due(&rows, Direction::Outbound, &retried));
    }

    #[test]
    fn a_deposit_is_read_with_the_commit_that_announces_it() {
        let rows = WrittenRows::default();
        let _row = rows.request(ID, Direction::Inbound, PaymentStatus::Succeeded);
        let due = |id| rows.take_due(&[Effect::Receipts { receipts: vec![], announced: vec![id] }]).payment_ids();
        assert!(due([2; 32]).is_empty());
        assert_eq!(due(ID), [ID]);
    }

    #[test]
    fn a_request_ends_with_its_caller() {
        let rows = WrittenRows::default();
        drop(rows.request(ID, Direction::Inbound, PaymentStatus::Pending));
        assert!(!is_due(&rows, Direction::Inbound, &[PaymentStatus::Pending]));
        (0..=u8::MAX).for_each(|id| drop(rows.request([id; 32], Direction::Inbound, PaymentStatus::Succeeded)));
        assert!(rows.0.lock().len() < 10);
    }
}
