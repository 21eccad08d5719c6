//! Repeats each request for an invoice for as long as its payment waits.
//!
//! LDK repeats a request only once. But a request or an invoice often needs the large onion of 32 kB, and both LDK's buffer
//! for a peer and LND's rate limit drop what exceeds about eight of those at once.
//!
//! A request does not show its payment. LDK names the payment when it asks for reply paths, so these connect the two.

use std::{
    collections::{HashMap, HashSet},
    mem::take,
};

use lightning::{
    blinded_path::message::BlindedMessagePath,
    ln::channelmanager::{PaymentId, RecentPaymentDetails},
    onion_message::{messenger::MessageSendInstructions, offers::OffersMessage},
};
use parking_lot::{Mutex, MutexGuard};

type Message = (OffersMessage, MessageSendInstructions);

/// The requests for invoices that have got no answer yet.
#[derive(Default)]
pub struct OpenRequests(Mutex<State>);

#[derive(Default)]
struct State {
    requests: HashMap<PaymentId, Request>,
    /// The repeats that LDK has not fetched yet.
    due: Vec<Message>,
}

struct Request {
    reply_paths: Vec<BlindedMessagePath>,
    /// One message for each pair of a path and a reply path.
    copies: Vec<Message>,
    /// Whether LDK itself has sent the request since the last tick.
    is_fresh: bool,
}

impl OpenRequests {
    /// Repeats the request of each payment that still waits for its invoice, and forgets the others.
    pub fn tick(&self, recent: Vec<RecentPaymentDetails>) {
        let awaiting = |payment| match payment {
            RecentPaymentDetails::AwaitingInvoice { payment_id } => Some(payment_id),
            _ => None,
        };
        let waiting: HashSet<_> = recent.into_iter().filter_map(awaiting).collect();
        let State { requests, due } = &mut *self.state();
        requests.retain(|id, _| waiting.contains(id));
        due.clear();
        for request in requests.values_mut() {
            if !take(&mut request.is_fresh) {
                due.extend(request.copies.iter().cloned());
            }
        }
    }

    /// Notes that LDK is about to send the payment's request with these reply paths.
    pub(super) fn expect(&self, id: PaymentId, reply_paths: Vec<BlindedMessagePath>) {
        self.state().requests.insert(id, Request { reply_paths, copies: Vec::new(), is_fresh: true });
    }

    /// Keeps the requests among the messages that LDK has released, and appends the repeats that are due.
    pub fn with_repeats(&self, mut messages: Vec<Message>) -> Vec<Message> {
        let mut state = self.state();
        for message in &messages {
            if let MessageSendInstructions::WithSpecifiedReplyPath { reply_path, .. } = &message.1
                && let Some(request) = state.requests.values_mut().find(|it| it.reply_paths.contains(reply_path))
            {
                request.copies.push(message.clone());
            }
        }
        messages.append(&mut state.due);
        messages
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}
