//! Tells the leader when it has decided on the calls that this gateway has taken in, so that no reader's fence stops them.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use holdfast_client::v1;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::{
    gateway::{Gateway, POLL, new_key},
    tickets::{Spending, Ticket, still_awaited},
};

const LOOK: Duration = Duration::from_millis(25);

impl Gateway {
    /// Runs until dropped. Fails only if the system has no random numbers.
    pub async fn answer_roll_calls(self: Arc<Self>, spending: Spending) -> Result<(), Status> {
        let withdrawals = spending == Spending::Withdrawal;
        let mut request = v1::AnswerRollCallRequest { gateway: new_key()?, withdrawals, cleared: None };
        let (mut called, mut awaited) = (None, Vec::new());
        loop {
            let answer = self.node.call(&request, |mut client, q| async move { client.answer_roll_call(q).await });
            let answer = answer.await;
            // This gateway's operator may not spend. That can change, which matters only once a client wants to.
            if answer.as_ref().is_err_and(|failure| failure.status().code() == Code::PermissionDenied) {
                self.tickets.issued(spending).await;
            }
            let Some(answer) = answer.ok().filter(|answer| answer.called.is_some()) else {
                // No replica leads.
                sleep(POLL).await;
                continue;
            };
            self.clock.set(answer.now);
            if answer.called != called {
                (called, awaited) = (answer.called, self.tickets.open(spending).clone());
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
