//! Payments that have arrived and wait for a decision, and hashes whose end the database may not show yet.
//!
//! Only the database knows every hash that was ever paid, and events are handled under a mutex that must not wait for
//! it. So the handler keeps LDK's event here, and [`receive`](super::receive) decides a moment later. The event's record
//! is committed with the manager that no longer has the event, so after a crash the next leader decides.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use holdfast_commit::{
    encode::{decode_event, encode_event},
    queue::{CommitLock, CommitQueue},
};
use holdfast_model::{KvKey, KvWrite};
use lightning::events::{Event, PaymentPurpose};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::new_invoices::NewInvoices;

const NAMESPACE: &str = "arrivals";

pub struct Arrivals {
    queue: Arc<CommitQueue>,
    /// Each is a `PaymentClaimable`. LDK keeps at most one payment for a hash.
    waiting: Mutex<HashMap<[u8; 32], Event>>,
    added: Notify,
    /// Hashes that were paid or cancelled, and the commit that writes it to their row.
    ended: Mutex<HashMap<[u8; 32], u64>>,
    /// Hashes that stay in `ended`.
    watched: Mutex<HashSet<[u8; 32]>>,
    /// Hashes that an internal payment is about to end.
    booked: Mutex<HashSet<[u8; 32]>>,
    turn: tokio::sync::Mutex<()>,
    pub(super) new_invoices: NewInvoices,
}

/// While it is held, every hash that has ended is either in a row that is read now, or known to [`Turn::has_ended`].
pub struct Turn<'a> {
    arrivals: &'a Arrivals,
    _held: tokio::sync::MutexGuard<'a, ()>,
}

/// Like a [`Turn`] for one hash. It holds up nobody.
pub struct Watched<'a> {
    arrivals: &'a Arrivals,
    hash: [u8; 32],
}

/// While it exists, its hash counts as ended for every [`Turn`].
pub struct Booking<'a> {
    arrivals: &'a Arrivals,
    hash: [u8; 32],
}

impl Arrivals {
    pub fn load(loaded: &HashMap<KvKey, Vec<u8>>, queue: Arc<CommitQueue>) -> Self {
        let mut waiting = HashMap::new();
        for (key, bytes) in loaded.iter().filter(|(key, _)| key.primary == NAMESPACE) {
            match decode_event(bytes) {
                Some(event @ Event::PaymentClaimable { payment_hash, .. }) => {
                    waiting.insert(payment_hash.0, event);
                }
                // No reason not to start: LDK returns the payment before its deadline.
                _ => {
                    tracing::warn!(payment_hash = key.key, "dropped the unreadable record of an arrived payment");
                    queue.kv(KvWrite::Remove { key: key.clone() });
                }
            }
        }
        let (ended, watched, booked, turn, new_invoices) = Default::default();
        Self { queue, waiting: Mutex::new(waiting), added: Notify::new(), ended, watched, booked, turn, new_invoices }
    }

    /// Keeps a payment that has arrived at this block height.
    pub fn add(&self, _: &CommitLock<'_>, hash: [u8; 32], mut event: Event, height: u32) {
        // LDK takes the deadline from the onion. Core Lightning puts the present height there for a blinded path, and
        // 22 blocks more for a keysend, so the deadline seems to have passed. LDK has checked that the HTLC itself has
        // time, and keeps it until the next block. It claims nothing of a payment that has lost a part.
        if let Event::PaymentClaimable { purpose, claim_deadline: Some(deadline), .. } = &mut event
            && !matches!(purpose, PaymentPurpose::Bolt11InvoicePayment { .. })
        {
            *deadline = (*deadline).max(height + 1);
        }
        // Requests no commit: usually the decision comes first, and the record is never written.
        self.queue.pending().kv.push(KvWrite::Put { key: key(hash), value: encode_event(&event) });
        lock(&self.waiting).insert(hash, event);
        self.added.notify_one();
    }

    /// The hashes of the waiting payments, as soon as there are any.
    pub async fn waiting(&self) -> Vec<[u8; 32]> {
        loop {
            let hashes: Vec<_> = lock(&self.waiting).keys().copied().collect();
            if !hashes.is_empty() {
                return hashes;
            }
            self.added.notified().await;
        }
    }

    /// The id of the offer that a waiting payment is for, if any.
    pub fn offer_of(&self, hash: &[u8; 32]) -> Option<[u8; 32]> {
        match lock(&self.waiting).get(hash)? {
            Event::PaymentClaimable { purpose: PaymentPurpose::Bolt12OfferPayment { payment_context, .. }, .. } => {
                Some(payment_context.offer_id.0)
            }
            _ => None,
        }
    }

    /// Takes a payment out. Claim, hold or refuse it under the same lock.
    pub fn take(&self, locked: &CommitLock<'_>, hash: [u8; 32]) -> Option<Event> {
        self.new_invoices.forget(locked, &hash);
        self.queue.pending().kv.push(KvWrite::Remove { key: key(hash) });
        lock(&self.waiting).remove(&hash)
    }

    /// Notes that the next commit writes the end of this hash to its row.
    pub fn end(&self, locked: &CommitLock<'_>, hash: [u8; 32]) {
        self.new_invoices.forget(locked, &hash);
        let commit = self.queue.next_commit();
        lock(&self.ended).insert(hash, commit);
    }

    /// Waits until the row of a hash that has just ended shows that. Requests no commit.
    pub async fn end_is_durable(&self, hash: &[u8; 32]) {
        let commit = lock(&self.ended).get(hash).copied();
        if let Some(commit) = commit {
            self.queue.durable(commit).await;
        }
    }

    /// Take a turn before you read a row in order to decide about its hash.
    pub async fn turn(&self) -> Turn<'_> {
        let held = self.turn.lock().await;
        let committed = self.queue.commits();
        lock(&self.ended).retain(|hash, commit| *commit > committed || lock(&self.watched).contains(hash));
        Turn { arrivals: self, _held: held }
    }

    /// Call it before you read the row of this hash. Only one caller may watch a hash at a time.
    pub fn watch(&self, hash: [u8; 32]) -> Watched<'_> {
        lock(&self.watched).insert(hash);
        Watched { arrivals: self, hash }
    }
}

impl Watched<'_> {
    pub fn has_ended(&self) -> bool {
        lock(&self.arrivals.ended).contains_key(&self.hash)
    }
}

impl Drop for Watched<'_> {
    fn drop(&mut self) {
        lock(&self.arrivals.watched).remove(&self.hash);
    }
}

impl Drop for Booking<'_> {
    fn drop(&mut self) {
        lock(&self.arrivals.booked).remove(&self.hash);
    }
}

impl<'a> Turn<'a> {
    pub fn has_ended(&self, hash: &[u8; 32]) -> bool {
        // In this order, because a booking notes the end before it is dropped.
        let is_booked = lock(&self.arrivals.booked).contains(hash);
        is_booked || lock(&self.arrivals.ended).contains_key(hash)
    }

    /// Keeps one hash that has not ended, and lets the others have their turn.
    pub fn book(self, hash: [u8; 32]) -> Booking<'a> {
        lock(&self.arrivals.booked).insert(hash);
        Booking { arrivals: self.arrivals, hash }
    }
}

fn key(hash: [u8; 32]) -> KvKey {
    KvKey { primary: NAMESPACE.into(), secondary: String::new(), key: hex::encode(hash) }
}

fn lock<T>(map: &Mutex<T>) -> MutexGuard<'_, T> {
    map.lock()
}

#[cfg(test)]
mod tests {
    use holdfast_model::{PaymentKind, PaymentStatus};
    use lightning::{
        blinded_path::payment::Bolt12RefundContext,
        types::payment::{PaymentHash, PaymentPreimage, PaymentSecret},
    };

    use super::*;
    use crate::receiving::new_invoices::RowFacts;

    const HASH: [u8; 32] = [1; 32];

    fn commit(queue: &CommitQueue, stored: &mut HashMap<KvKey, Vec<u8>>) {
        let (number, taken) = queue.pending().take();
        for write in taken.kv {
            match write {
                KvWrite::Put { key, value } => stored.insert(key, value),
                KvWrite::Remove { key } => stored.remove(&key),
            };
        }
        queue.mark_committed(number);
    }

    fn claimable(purpose: PaymentPurpose, claim_deadline: u32) -> Event {
        Event::PaymentClaimable {
            receiver_node_id: None,
            payment_hash: PaymentHash(HASH),
            onion_fields: None,
            amount_msat: 5000,
            counterparty_skimmed_fee_msat: 0,
            purpose,
            receiving_channel_ids: vec![],
            claim_deadline: Some(claim_deadline),
            payment_id: None,
        }
    }

    #[test]
    fn a_keysend_or_blinded_payment_can_be_claimed_until_the_next_block() {
        let locked = &CommitLock::for_test();
        let keysend = PaymentPurpose::SpontaneousPayment(PaymentPreimage([2; 32]));
        let blinded = PaymentPurpose::Bolt12RefundPayment {
            payment_preimage: None,
            payment_secret: PaymentSecret([3; 32]),
            payment_context: Bolt12RefundContext {},
        };
        // Its invoice tells the payer how many blocks we need.
        let bolt11 =
            PaymentPurpose::Bolt11InvoicePayment { payment_preimage: None, payment_secret: PaymentSecret([3; 32]) };
        let arrivals = Arrivals::load(&HashMap::new(), Arc::default());
        for (purpose, reported, deadline) in
            [(&blinded, 561, 601), (&blinded, 700, 700), (&keysend, 583, 601), (&bolt11, 583, 583)]
        {
            arrivals.add(locked, HASH, claimable(purpose.clone(), reported), 600);
            assert_eq!(arrivals.take(locked, HASH), Some(claimable(purpose.clone(), deadline)));
        }
    }

    #[tokio::test]
    async fn p2_the_next_leader_decides_about_a_payment_that_had_just_arrived() {
        let locked = &CommitLock::for_test();
        let event = claimable(PaymentPurpose::SpontaneousPayment(PaymentPreimage([2; 32])), 700);
        let queue = Arc::new(CommitQueue::default());
        let mut stored = HashMap::from([(key([9; 32]), b"damaged".to_vec())]);
        Arrivals::load(&stored, queue.clone()).add(locked, HASH, event.clone(), 600);
        commit(&queue, &mut stored);

        let next = Arrivals::load(&stored, queue.clone());
        assert_eq!(next.waiting().await, [HASH]);
        assert_eq!(next.take(locked, HASH), Some(event));
        commit(&queue, &mut stored);
        assert!(stored.is_empty());
    }

    #[test]
    fn a_new_invoice_is_remembered_only_while_its_row_is_durable_and_unchanged() {
        let locked = &CommitLock::for_test();
        let arrivals = Arrivals::load(&HashMap::new(), Arc::default());
        let invoices = &arrivals.new_invoices;
        let open = RowFacts {
            kind: PaymentKind::Bolt11,
            status: PaymentStatus::Pending,
            sequence: 7,
            expires_s: Some(2000),
            sealed_preimage: None,
        };
        let change = |is_end: bool| match is_end {
            true => arrivals.end(locked, HASH),
            false => assert_eq!(arrivals.take(locked, HASH), None),
        };
        for is_end in [true, false] {
            invoices.expect(locked, HASH);
            assert_eq!(invoices.get(&HASH), None);
            invoices.stored(&HASH, open);
            assert_eq!(invoices.get(&HASH), Some(open));
            change(is_end);
            assert_eq!(invoices.get(&HASH), None);

            // The change may come before the invoice's call has woken up.
            invoices.expect(locked, HASH);
            change(is_end);
            invoices.stored(&HASH, open);
            assert_eq!(invoices.get(&HASH), None);
        }
    }

    #[tokio::test]
    async fn p9_a_booking_holds_up_only_its_own_hash() {
        let arrivals = Arrivals::load(&HashMap::new(), Arc::default());
        let booking = arrivals.turn().await.book(HASH);
        let turn = futures::FutureExt::now_or_never(arrivals.turn()).expect("other payments must get their turn");
        assert!(turn.has_ended(&HASH) && !turn.has_ended(&[2; 32]));
        drop(booking);
        assert!(!turn.has_ended(&HASH));
    }

    #[tokio::test]
    async fn an_end_is_remembered_until_a_new_query_would_show_it() {
        let locked = &CommitLock::for_test();
        let queue = Arc::new(CommitQueue::default());
        let arrivals = Arrivals::load(&HashMap::new(), queue.clone());
        let watched = arrivals.watch(HASH);
        assert!(!watched.has_ended());
        arrivals.end(locked, HASH);
        let turn = arrivals.turn().await;
        commit(&queue, &mut HashMap::new());
        assert!(turn.has_ended(&HASH), "the row may have been read before the commit");
        drop(turn);
        drop(arrivals.turn().await);
        assert!(watched.has_ended(), "its row was read before the commit");
        drop(watched);
        assert!(!arrivals.turn().await.has_ended(&HASH));
    }
}
