//! Remembers the invoices that this leader has made, so that it can claim their payments without a query.
//!
//! An invoice is here only while its row is as it was written. That row changes in two ways: by a decision about a payment
//! that has arrived, and by an end. [`Arrivals`](super::arrivals::Arrivals) sees both, and removes the invoice under the
//! commit mutex. The database answers for each invoice that is not here.

use std::collections::HashMap;

use holdfast_commit::queue::CommitLock;
use holdfast_model::{PaymentKind, PaymentRow, PaymentStatus};
use parking_lot::Mutex;

use crate::expiry;

/// Many invoices are never paid. With this many, all are forgotten, which bounds their memory to 2 MB.
const REMEMBERED: usize = 10_000;

/// By payment hash. An invoice is `None` until its row is durable.
#[derive(Default)]
pub(super) struct NewInvoices(Mutex<HashMap<[u8; 32], Option<RowFacts>>>);

impl NewInvoices {
    /// Call it under the lock under which you push the invoice's row, so that no later change is missed.
    pub fn expect(&self, _: &CommitLock<'_>, hash: [u8; 32]) {
        let mut invoices = self.0.lock();
        if invoices.len() >= REMEMBERED {
            invoices.clear();
        }
        invoices.insert(hash, None);
    }

    /// Notes the durable row of an expected invoice, unless that may have changed meanwhile.
    pub fn stored(&self, hash: &[u8; 32], row: RowFacts) {
        if let Some(invoice) = self.0.lock().get_mut(hash) {
            *invoice = Some(row);
        }
    }

    /// Returns what a query would find. Like one, it needs a [`Turn`](super::arrivals::Turn).
    pub fn get(&self, hash: &[u8; 32]) -> Option<RowFacts> {
        self.0.lock().get(hash).copied().flatten()
    }

    pub fn forget(&self, _: &CommitLock<'_>, hash: &[u8; 32]) {
        self.0.lock().remove(hash);
    }
}

/// All that the decision about an arrived payment needs of the row with its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowFacts {
    pub kind: PaymentKind,
    pub status: PaymentStatus,
    pub sequence: u64,
    /// When its invoice expires, in Unix time. `None` unless it has one that is open.
    pub expires_s: Option<u64>,
    pub sealed_preimage: Option<[u8; 32]>,
}

impl RowFacts {
    /// Parses the row's invoice.
    pub fn of(row: &PaymentRow) -> Self {
        let expires_s = if row.status == PaymentStatus::Pending { expiry::of_row(row) } else { None };
        Self::expiring(row, expires_s)
    }

    /// Like [`Self::of`], for a caller that knows the invoice.
    pub fn expiring(row: &PaymentRow, expires_s: Option<u64>) -> Self {
        let PaymentRow { kind, status, sequence, sealed_preimage, .. } = *row;
        Self { kind, status, sequence, expires_s, sealed_preimage }
    }
}
