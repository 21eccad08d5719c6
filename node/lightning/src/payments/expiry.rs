//! Decides when an invoice has expired, so that one that was reported as expired is never paid.
//!
//! LDK accepts payments for hours after an invoice's expiry, and any replica answers for an invoice, by its own clock and
//! before a claim may be committed. So clocks do not decide. The leader commits a time through which it takes no more
//! payments, and everybody reports an unpaid invoice as expired only once that time has passed its expiry.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use holdfast_model::{PaymentRow, ReadError, Reader};
use lightning_invoice::{Bolt11Invoice, DEFAULT_EXPIRY_TIME, ExpiryTime, SignedRawBolt11Invoice};

use crate::commit::kv::BufferedKv;

const NAMESPACE: &str = "invoice-expiry";
const KEY: &str = "through";
/// How often the time is committed for the invoices of earlier leaders, which this one does not know.
const AT_LEAST_EVERY_S: u64 = 10;
/// If the stored time is further ahead than this, a clock was wrong. Keeping the time would expire every new invoice.
const MAX_SKEW_S: u64 = 60;

/// All times are seconds since the Unix epoch. Call its methods under the commit queue's mutex.
pub struct Expiry {
    kv: Arc<BufferedKv>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    through_s: u64,
    /// When this leader's invoices expire.
    due_s: BTreeSet<u64>,
    /// The expiries of invoices that are being claimed. Their rows do not show that yet.
    claimed_s: HashMap<[u8; 32], u64>,
}

impl Expiry {
    pub fn load(kv: Arc<BufferedKv>) -> Self {
        let through_s = kv.get(NAMESPACE, KEY).map_or(0, |bytes| parse(&bytes));
        Self { kv, state: Mutex::new(State { through_s, ..State::default() }) }
    }

    pub fn created(&self, invoice: &Bolt11Invoice) {
        self.state().due_s.insert(invoice.expires_at().map_or(u64::MAX, |at| at.as_secs()));
    }

    pub fn has_expired(&self, expires_s: u64, now_s: u64) -> bool {
        expires_s <= now_s.max(self.state().through_s)
    }

    pub fn claims(&self, hash: [u8; 32], expires_s: u64) {
        self.state().claimed_s.insert(hash, expires_s);
    }

    /// Moves the time on, but not past an invoice for which `is_being_claimed` is still true.
    pub fn advance(&self, now_s: u64, is_being_claimed: impl Fn(&[u8; 32]) -> bool) {
        let mut state = self.state();
        state.claimed_s.retain(|hash, _| is_being_claimed(hash));
        let through_s = state.claimed_s.values().map(|expires_s| expires_s.saturating_sub(1)).fold(now_s, u64::min);
        let is_due = state.due_s.first().is_some_and(|due_s| *due_s <= through_s) && through_s > state.through_s;
        if is_due
            || through_s >= state.through_s.saturating_add(AT_LEAST_EVERY_S)
            || state.through_s > now_s + MAX_SKEW_S
        {
            state.through_s = through_s;
            state.due_s = state.due_s.split_off(&(through_s + 1));
            self.kv.put(NAMESPACE, KEY, through_s.to_be_bytes().to_vec());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No change can panic halfway.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The committed time through which invoices have expired. Read it before the invoices' rows: a row that is older than
/// the time may lack a payment.
pub async fn expired_through_s(reader: &dyn Reader) -> Result<u64, ReadError> {
    Ok(reader.records(NAMESPACE).await?.first().map_or(0, |(_, bytes)| parse(bytes)))
}

pub fn expires_s(invoice: &SignedRawBolt11Invoice) -> u64 {
    let lifetime_s = invoice.expiry_time().map_or(DEFAULT_EXPIRY_TIME, ExpiryTime::as_seconds);
    invoice.data.timestamp.as_unix_timestamp().saturating_add(lifetime_s)
}

/// When the BOLT 11 invoice of a row expires, if it has one.
pub fn of_row(row: &PaymentRow) -> Option<u64> {
    // `Bolt11Invoice` would verify the signature again.
    row.invoice.as_ref()?.parse::<SignedRawBolt11Invoice>().ok().as_ref().map(expires_s)
}

/// An unreadable record only delays expiries until the leader replaces it.
fn parse(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(0, u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored_s(kv: &BufferedKv) -> u64 {
        parse(&kv.get(NAMESPACE, KEY).unwrap())
    }

    #[test]
    fn an_invoice_that_is_being_claimed_does_not_expire() {
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let expiry = Expiry::load(kv.clone());
        expiry.claims([1; 32], 1000);
        expiry.advance(2000, |_| true);
        assert_eq!(stored_s(&kv), 999);
        expiry.advance(2000, |_| false);
        assert_eq!(stored_s(&kv), 2000);
    }

    #[test]
    fn a_leader_with_a_slow_clock_keeps_invoices_expired_but_a_wrong_time_does_not_last() {
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        Expiry::load(kv.clone()).advance(2000, |_| false);
        let next = Expiry::load(kv.clone());
        next.advance(1990, |_| false);
        assert!(next.has_expired(2000, 1990) && !next.has_expired(2001, 1990));
        next.advance(1000, |_| false);
        assert!(!next.has_expired(1001, 1000));
    }
}
