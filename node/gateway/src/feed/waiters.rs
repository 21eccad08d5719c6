//! Wakes a call only for the events of the payment that it waits for.
//!
//! Some clients open a stream for each invoice. If each of those read the whole feed, a payment would cost more with every
//! invoice that is open.

use std::collections::HashMap;

use holdfast_client::v1::{self, PaymentDirection, event::Subject};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tonic::Status;

use super::no_events;

/// A payment's id or hash, and its direction.
type Name = (String, PaymentDirection);

#[derive(Default)]
pub(super) struct Waiters(Mutex<HashMap<Name, watch::Sender<()>>>);

impl Waiters {
    pub(super) fn add(&self, id: &str, direction: PaymentDirection) -> PaymentEvents<'_> {
        let name = (id.to_owned(), direction);
        let events = self.lock().entry(name.clone()).or_default().subscribe();
        PaymentEvents { events, _waiter: Waiter { waiters: self, name } }
    }

    pub(super) fn wake(&self, event: &v1::Event) {
        let Some(Subject::Payment(payment)) = &event.subject else { return };
        let waiters = self.lock();
        for id in [&payment.payment_id, &payment.payment_hash] {
            if let Some(events) = waiters.get(&(id.clone(), payment.direction())) {
                events.send_replace(());
            }
        }
    }

    /// Fails every call that waits, because it may miss events from now on.
    pub(super) fn fail_all(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Name, watch::Sender<()>>> {
        self.0.lock()
    }
}

pub struct PaymentEvents<'a> {
    /// It is dropped first, so that the waiter sees whether any other receiver is left.
    events: watch::Receiver<()>,
    _waiter: Waiter<'a>,
}

impl PaymentEvents<'_> {
    /// Waits for an event about the payment, unless one has come since the last call. Dropping the future loses none.
    pub async fn changed(&mut self) -> Result<(), Status> {
        self.events.changed().await.map_err(|_| no_events())
    }
}

struct Waiter<'a> {
    waiters: &'a Waiters,
    name: Name,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut waiters = self.waiters.lock();
        if waiters.get(&self.name).is_some_and(watch::Sender::is_closed) {
            waiters.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use holdfast_client::v1::PaymentDirection::{Inbound, Outbound};

    use super::*;

    fn event(id: &str, hash: &str, direction: PaymentDirection) -> v1::Event {
        let payment = v1::Payment {
            payment_id: id.into(),
            payment_hash: hash.into(),
            direction: direction.into(),
            ..Default::default()
        };
        v1::Event { subject: Some(Subject::Payment(payment)), ..Default::default() }
    }

    /// Returns `None` while the call would wait, and otherwise whether it goes on.
    fn outcome(events: &mut PaymentEvents<'_>) -> Option<bool> {
        events.changed().now_or_never().map(|changed| changed.is_ok())
    }

    #[test]
    fn an_event_wakes_only_the_calls_that_wait_for_its_payment() {
        let waiters = Waiters::default();
        let names = [("id", Inbound), ("hash", Inbound), ("hash", Inbound), ("hash", Outbound), ("other", Inbound)];
        let mut calls = names.map(|(id, direction)| waiters.add(id, direction));
        waiters.wake(&event("id", "hash", Inbound));
        assert_eq!(calls.each_mut().map(outcome), [Some(true), Some(true), Some(true), None, None]);
        assert_eq!(calls.each_mut().map(outcome), [None; 5]);
    }

    #[test]
    fn a_payment_is_forgotten_with_its_last_call_and_no_sooner() {
        let waiters = Waiters::default();
        let [first, mut second] = [(); 2].map(|()| waiters.add("hash", Inbound));
        drop(first);
        waiters.wake(&event("hash", "hash", Inbound));
        assert_eq!(outcome(&mut second), Some(true));
        drop(second);
        assert!(waiters.lock().is_empty());
    }

    #[test]
    fn a_gap_in_the_feed_fails_the_calls_before_it_and_no_later_one() {
        let waiters = Waiters::default();
        let mut before = waiters.add("hash", Inbound);
        waiters.fail_all();
        let mut after = waiters.add("hash", Inbound);
        assert_eq!(outcome(&mut before), Some(false));
        drop(before);
        waiters.wake(&event("hash", "hash", Inbound));
        assert_eq!(outcome(&mut after), Some(true));
    }
}
