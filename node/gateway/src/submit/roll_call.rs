//! Tells the leader when it has decided on the calls that this gateway has taken in, so that no reader's fence stops them.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use holdfast_client::v1;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::gateway::{Gateway, POLL, new_key};

const LOOK: Duration = Duration::from_millis(25);
/// Readers wait this long for the body of a request. Their denial stops a slower one.
const BODY_WITHIN: Duration = Duration::from_millis(500);

/// The open calls that pay, and those that withdraw.
#[derive(Default)]
pub struct Tickets([Mutex<Vec<Weak<Ticket>>>; 2]);

/// Readers wait until it is closed or dropped.
#[derive(Default)]
pub struct Ticket {
    /// Of a payment that was submitted. Its answer comes long after the leader has accepted it.
    pub(super) key: OnceLock<String>,
    body_due: OnceLock<Instant>,
    has_body: AtomicBool,
    is_closed: AtomicBool,
}

impl Ticket {
    pub fn await_body(&self) {
        self.body_due.get_or_init(|| Instant::now() + BODY_WITHIN);
    }

    pub fn note_body(&self) {
        self.has_body.store(true, Relaxed);
    }

    fn is_overdue(&self) -> bool {
        !self.has_body.load(Relaxed) && self.body_due.get().is_some_and(|due| *due <= Instant::now())
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }
}

impl Tickets {
    /// Call it before you read the clock for the call's arrival. `method` is its name in either API.
    pub fn issue(&self, method: &str) -> Arc<Ticket> {
        let ticket = Arc::default();
        if method.starts_with("Pay") || method.starts_with("Send") || method == "CreateRefund" {
            self.open(matches!(method, "SendCoins" | "SendMany" | "SendOutputs")).push(Arc::downgrade(&ticket));
        }
        ticket
    }

    fn open(&self, withdrawals: bool) -> MutexGuard<'_, Vec<Weak<Ticket>>> {
        // Each change is a single step.
        let mut open = self.0[usize::from(withdrawals)].lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|ticket| still_open(ticket).is_some());
        open
    }
}

fn still_open(ticket: &Weak<Ticket>) -> Option<Arc<Ticket>> {
    ticket.upgrade().filter(|ticket| !ticket.is_closed.load(Relaxed))
}

fn still_awaited(ticket: &Weak<Ticket>) -> Option<Arc<Ticket>> {
    still_open(ticket).filter(|ticket| !ticket.is_overdue())
}

impl Gateway {
    /// Runs until dropped. Fails only if the system has no random numbers.
    pub async fn answer_roll_calls(self: Arc<Self>, withdrawals: bool) -> Result<(), Status> {
        let mut request = v1::AnswerRollCallRequest { gateway: new_key()?, withdrawals, cleared: None };
        let (mut called, mut awaited) = (None, Vec::new());
        loop {
            let answer = self.node.call(&request, |mut client, q| async move { client.answer_roll_call(q).await });
            let Some(answer) = answer.await.ok().filter(|answer| answer.called.is_some()) else {
                // No replica leads, the leader is of release d57b3a5, or this gateway's operator may not spend.
                sleep(POLL).await;
                continue;
            };
            self.clock.set(answer.now);
            if answer.called != called {
                (called, awaited) = (answer.called, self.tickets.open(withdrawals).clone());
            }
            if timeout(POLL, self.decided(&awaited)).await.is_ok() {
                request.cleared = called;
            }
        }
    }

    async fn decided(&self, tickets: &[Weak<Ticket>]) {
        while tickets.iter().any(|ticket| still_awaited(ticket).is_some()) {
            sleep(LOOK).await;
            for ticket in tickets {
                let Some(ticket) = still_awaited(ticket) else { continue };
                let Some(idempotency_key) = ticket.key.get().cloned() else { break };
                let request = v1::GetPaymentRequest { idempotency_key, ..Default::default() };
                if self.node.call(&request, |mut client, q| async move { client.get_payment(q).await }).await.is_err() {
                    break;
                }
                ticket.close();
            }
        }
    }
}
