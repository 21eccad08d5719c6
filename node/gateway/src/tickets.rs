//! Tracks the calls that spend, from when the gateway takes them in until the leader has decided on them.

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use holdfast_client::v1;
use holdfast_proto::rule::Rule;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Readers wait this long for the body of a request. Their denial stops a slower one.
const BODY_WITHIN: Duration = Duration::from_millis(500);

/// How a call spends money. The leader has a roll call for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spending {
    Payment,
    Withdrawal,
}

/// The open calls that pay, and those that withdraw.
#[derive(Default)]
pub struct Tickets {
    open: [Mutex<Vec<Weak<Ticket>>>; 2],
    issued: [Notify; 2],
}

/// Readers wait until it is closed or dropped.
#[derive(Default)]
pub struct Ticket {
    /// Of a payment that was submitted. Its answer comes long after the leader has accepted it.
    pub key: OnceLock<String>,
    /// The leader gets this with the call, and then pays nothing new.
    pub refusal: OnceLock<v1::SubmitRefusal>,
    body_due: OnceLock<Instant>,
    has_body: AtomicBool,
    is_closed: AtomicBool,
}

impl Ticket {
    /// Has the leader refuse the call, unless it repeats one. An older gateway may have ignored the field and paid, and its
    /// client would take our own refusal for a reason to refund.
    pub fn refuse_field(&self, reason: &str) {
        self.refusal.get_or_init(|| v1::SubmitRefusal::new(Rule::UnsupportedField, reason));
    }

    pub fn await_body(&self) {
        self.body_due.get_or_init(|| Instant::now() + BODY_WITHIN);
    }

    pub fn note_body(&self) {
        self.has_body.store(true, Relaxed);
    }

    fn is_overdue(&self) -> bool {
        !self.has_body.load(Relaxed) && self.body_due.get().is_some_and(|due| *due <= Instant::now())
    }

    pub fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }
}

impl Tickets {
    /// Call it before you read the clock for the call's arrival.
    pub fn issue(&self, spends: Option<Spending>) -> Arc<Ticket> {
        let ticket = Arc::default();
        if let Some(spending) = spends {
            let mut open = self.open[spending as usize].lock();
            // Under load, a search for closed tickets pays only after as many new ones as it leaves.
            if open.len() == open.capacity() {
                open.retain(|ticket| still_open(ticket).is_some());
                let left = open.len();
                open.reserve(left);
            }
            open.push(Arc::downgrade(&ticket));
            drop(open);
            self.issued[spending as usize].notify_one();
        }
        ticket
    }

    /// Waits until a call of this kind has arrived since the last wait.
    pub async fn issued(&self, spending: Spending) {
        self.issued[spending as usize].notified().await;
    }

    pub fn open(&self, spending: Spending) -> MutexGuard<'_, Vec<Weak<Ticket>>> {
        let mut open = self.open[spending as usize].lock();
        open.retain(|ticket| still_open(ticket).is_some());
        open
    }
}

fn still_open(ticket: &Weak<Ticket>) -> Option<Arc<Ticket>> {
    ticket.upgrade().filter(|ticket| !ticket.is_closed.load(Relaxed))
}

pub fn still_awaited(ticket: &Weak<Ticket>) -> Option<Arc<Ticket>> {
    still_open(ticket).filter(|ticket| !ticket.is_overdue())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_roll_call_awaits_only_the_open_calls_of_its_kind() {
        let tickets = Tickets::default();
        let open = || [Spending::Payment, Spending::Withdrawal].map(|spending| tickets.open(spending).len());
        let _read = tickets.issue(None);
        let payment = tickets.issue(Some(Spending::Payment));
        assert_eq!(open(), [1, 0]);
        let withdrawal = tickets.issue(Some(Spending::Withdrawal));
        payment.close();
        assert_eq!(open(), [0, 1]);
        drop(withdrawal);
        assert_eq!(open(), [0, 0]);
    }

    #[test]
    fn ended_calls_do_not_pile_up_while_nobody_reads() {
        let tickets = Tickets::default();
        let _open = tickets.issue(Some(Spending::Payment));
        (0..1000).for_each(|_| drop(tickets.issue(Some(Spending::Payment))));
        assert!(tickets.open[Spending::Payment as usize].lock().len() < 10);
        assert_eq!(tickets.open(Spending::Payment).len(), 1);
    }
}
