//! Decides when an invoice has expired, so that one that was reported as expired is never paid.
//!
//! LDK accepts payments for hours after an invoice's expiry, and any replica answers for an invoice, by its own clock and
//! before a claim may be committed. So clocks do not decide. The leader commits a time through which it takes no more
//! payments, and everybody reports an unpaid invoice as expired only once that time has passed its expiry.
//!
//! If a clock was ahead, that time must go back. The invoices that exist by then keep the later one.

use std::{collections::BTreeSet, sync::Arc};

use holdfast_commit::{kv::BufferedKv, queue::CommitLock, stored};
use holdfast_model::{Direction, PaymentRow, PaymentStatus, ReadError, Reader};
use lightning_invoice::{DEFAULT_EXPIRY_TIME, ExpiryTime, SignedRawBolt11Invoice};
use parking_lot::{Mutex, MutexGuard};

const NAMESPACE: &str = "invoice-expiry";
const KEY: &str = "through";
/// Earlier releases read the first record by name, and only if it has eight bytes.
const REVERSALS: &str = "throughreversed";
const SPARED: &str = "throughspared";
/// How often the time is committed for the invoices of earlier leaders, which this one does not know.
const AT_LEAST_EVERY_S: u64 = 10;
/// If the stored time is further ahead than this, a clock was wrong. Keeping the time would expire every new invoice.
const MAX_SKEW_S: u64 = 60;

/// All times are seconds since the Unix epoch.
pub struct Expiry {
    kv: Arc<BufferedKv>,
    state: Mutex<State>,
}

/// The committed decision which invoices have expired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expired {
    through_s: u64,
    /// Each time that it has gone back: the newest payment's sequence then, and the time before.
    reversals: Vec<[u64; 2]>,
    /// The sequences of the invoices that lost commits may have claimed in time.
    spared: BTreeSet<u64>,
}

impl Expired {
    /// Read it before the invoices' rows: a row that is older may lack a payment.
    pub async fn read(reader: &dyn Reader) -> Result<Self, ReadError> {
        let records = reader.records(NAMESPACE).await?;
        Ok(Self::parse(|key| records.iter().find(|(name, _)| name == key).map(|(_, bytes)| bytes.clone())))
    }

    /// Reads the decision and the row of one payment to us. That takes one round trip, unless the invoice has expired.
    pub async fn read_with_row(reader: &dyn Reader, hash: [u8; 32]) -> Result<(Self, Option<PaymentRow>), ReadError> {
        let (expired, mut row) = tokio::try_join!(Self::read(reader), reader.payment_in(hash, Direction::Inbound))?;
        if row.as_ref().is_some_and(|row| expired.covers_row(row)) {
            // The row may be older than the decision, and lack a payment that came in time.
            row = reader.payment_in(hash, Direction::Inbound).await?;
        }
        Ok((expired, row))
    }

    /// Whether the row is that of an unpaid invoice that has expired.
    pub(crate) fn covers_row(&self, row: &PaymentRow) -> bool {
        let is_open = row.direction == Direction::Inbound && row.status == PaymentStatus::Pending;
        is_open && of_row(row).is_some_and(|at| self.covers(row.sequence, at))
    }

    /// `sequence` is that of the invoice's row.
    pub fn covers(&self, sequence: u64, expires_s: u64) -> bool {
        if self.spared.contains(&sequence) {
            return false;
        }
        expires_s <= self.through_s
            || self.reversals.iter().any(|[newest, through_s]| sequence <= *newest && expires_s <= *through_s)
    }

    /// What [`Self::covers`] decides, for a query.
    pub fn invoices(&self) -> holdfast_model::ExpiredInvoices {
        holdfast_model::ExpiredInvoices { through_s: self.through_s, earlier: self.reversals.clone() }
    }

    #[cfg(test)]
    pub(crate) fn through(through_s: u64) -> Self {
        Self { through_s, ..Self::default() }
    }

    /// An unreadable record only delays expiries until the leader replaces it.
    fn parse(record: impl Fn(&str) -> Option<Vec<u8>>) -> Self {
        let [through_s, reversals, spared] = [KEY, REVERSALS, SPARED].map(|key| {
            let numbers = |bytes: &[u8]| bytes.chunks(8).map(stored::be_u64).collect::<Option<Vec<_>>>();
            let parsed = stored::parse(NAMESPACE, key, &record(key).unwrap_or_default(), numbers);
            parsed.inspect_err(stored::Damaged::log).unwrap_or_default()
        });
        Self {
            through_s: through_s.first().copied().unwrap_or(0),
            reversals: reversals.as_chunks().0.to_vec(),
            spared: spared.into_iter().collect(),
        }
    }

    fn store(&mut self, kv: &BufferedKv) {
        kv.put(NAMESPACE, KEY, self.through_s.to_be_bytes().to_vec());
        if !self.reversals.is_empty() {
            self.reversals.retain(|[_, through_s]| *through_s > self.through_s);
            let numbers = self.reversals.iter().flatten();
            kv.put(NAMESPACE, REVERSALS, numbers.flat_map(|number| number.to_be_bytes()).collect());
        }
    }
}

#[derive(Default)]
struct State {
    expired: Expired,
    /// When this leader's invoices expire.
    due_s: BTreeSet<u64>,
}

impl Expiry {
    pub fn load(kv: Arc<BufferedKv>) -> Self {
        let expired = Expired::parse(|key| kv.get(NAMESPACE, key));
        Self { kv, state: Mutex::new(State { expired, ..State::default() }) }
    }

    pub fn created(&self, _: &CommitLock<'_>, expires_s: u64) {
        self.state().due_s.insert(expires_s);
    }

    /// `sequence` is that of the invoice's row.
    pub fn has_expired(&self, _: &CommitLock<'_>, sequence: u64, expires_s: u64, now_s: u64) -> bool {
        expires_s <= now_s || self.state().expired.covers(sequence, expires_s)
    }

    /// Returns a time that the database has reached. It lags by seconds, and stands still while the node is held.
    pub fn through_s(&self) -> u64 {
        self.state().expired.through_s
    }

    /// Whether the time must [go back](Self::go_back). Until then, no invoice may be made: it would look expired, and then open.
    pub fn is_ahead(&self, now_s: u64) -> bool {
        self.state().expired.through_s > now_s + MAX_SKEW_S
    }

    /// `newest` is the sequence of the newest payment, with all rows committed.
    pub fn go_back(&self, _: &CommitLock<'_>, now_s: u64, newest: u64) {
        let expired = &mut self.state().expired;
        let before_s = expired.through_s;
        expired.reversals.push([newest, before_s]);
        expired.through_s = now_s.min(before_s);
        expired.store(&self.kv);
    }

    /// Keeps an invoice from being reported as expired, or ends that. One that has been reported stays expired.
    pub(crate) fn set_spared(&self, sequence: u64, expires_s: u64, is_spared: bool) {
        let expired = &mut self.state().expired;
        let has_changed = match is_spared {
            true => !expired.covers(sequence, expires_s) && expired.spared.insert(sequence),
            false => expired.spared.remove(&sequence),
        };
        if has_changed {
            self.kv.put(NAMESPACE, SPARED, expired.spared.iter().flat_map(|it| it.to_be_bytes()).collect());
        }
    }

    /// Moves the time on to `through_s`. Each earlier claim is in its invoice's row no later than that is committed.
    pub fn advance(&self, _: &CommitLock<'_>, through_s: u64) {
        let mut state = self.state();
        let before_s = state.expired.through_s;
        let is_due = state.due_s.first().is_some_and(|due_s| *due_s <= through_s) && through_s > before_s;
        if is_due || through_s >= before_s.saturating_add(AT_LEAST_EVERY_S) {
            state.expired.through_s = through_s;
            state.due_s = state.due_s.split_off(&(through_s + 1));
            state.expired.store(&self.kv);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

pub fn expires_s(invoice: &SignedRawBolt11Invoice) -> u64 {
    let lifetime_s = invoice.expiry_time().map_or(DEFAULT_EXPIRY_TIME, ExpiryTime::as_seconds);
    invoice.data.timestamp.as_unix_timestamp().saturating_add(lifetime_s)
}

/// When the BOLT 11 invoice of a row expires. `None` if it has none, or if the node has claimed its payment.
pub(crate) fn of_row(row: &PaymentRow) -> Option<u64> {
    if row.is_uncollected() {
        return None;
    }
    // `Bolt11Invoice` would verify the signature again.
    row.invoice.as_ref()?.parse::<SignedRawBolt11Invoice>().ok().as_ref().map(expires_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored_s(kv: &BufferedKv) -> u64 {
        u64::from_be_bytes(kv.get(NAMESPACE, KEY).unwrap().try_into().unwrap())
    }

    #[test]
    fn a_leader_with_a_slow_clock_keeps_invoices_expired_but_a_wrong_time_does_not_last() {
        let locked = &CommitLock::for_test();
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        Expiry::load(kv.clone()).advance(locked, 2000);
        let next = Expiry::load(kv.clone());
        next.advance(locked, 1990);
        assert!(next.has_expired(locked, 1, 2000, 1990) && !next.has_expired(locked, 1, 2001, 1990));
        assert!(!next.is_ahead(1990) && next.is_ahead(1000));
        next.go_back(locked, 1000, 7);
        assert!(!next.is_ahead(1000) && !next.has_expired(locked, 8, 1001, 1000));
    }

    #[test]
    fn an_invoice_stays_expired_when_the_clock_is_corrected() {
        let locked = &CommitLock::for_test();
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let expiry = Expiry::load(kv.clone());
        for (wrong_s, newest) in [(9000, 7), (5000, 9)] {
            expiry.advance(locked, wrong_s);
            expiry.go_back(locked, 1000, newest);
        }
        let next = Expiry::load(kv.clone());
        let rows = [(7, 9000), (7, 9001), (9, 5000), (9, 5001), (10, 1001)];
        assert_eq!(rows.map(|(row, at)| next.has_expired(locked, row, at, 1000)), [true, false, true, false, false]);
        assert_eq!((kv.names(NAMESPACE)[0].as_str(), stored_s(&kv)), (KEY, 1000), "as earlier releases read it");
        next.advance(locked, 9000);
        assert_eq!(Expiry::load(kv).state().expired.reversals.len(), 0);
    }
}
