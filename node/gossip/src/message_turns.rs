//! Counts the repeats of each request for an invoice, so that a repeat and its answer take another way.
//!
//! LDK does not tell a router which message it routes. But it asks for a way right after a handler has given it the
//! message, on the same thread. So [`Turns`] wraps the handler, and leaves a number for [`next_turn`].

use std::{
    cell::RefCell,
    collections::{HashMap, VecDeque},
};

use bitcoin::secp256k1::schnorr::Signature;
use lightning::{
    blinded_path::message::OffersContext,
    onion_message::{
        messenger::{MessageSendInstructions, Responder, ResponseInstruction},
        offers::{OffersMessage, OffersMessageHandler},
    },
};
use parking_lot::Mutex;

/// How many requests are remembered in each direction. The repeat of a forgotten one takes the first way again.
const REMEMBERED: usize = 1024;

thread_local! {
    /// The turns of the messages that LDK routes next.
    static TURNS: RefCell<VecDeque<usize>> = const { RefCell::new(VecDeque::new()) };
}

/// Says which of its ways the message that LDK is routing shall take. The best way has the number 0.
pub(crate) fn next_turn() -> usize {
    TURNS.with_borrow_mut(VecDeque::pop_front).unwrap_or(0)
}

/// A handler of messages about offers, whose messages get their turns.
pub struct Turns<H> {
    handler: H,
    sent: Requests,
    received: Requests,
}

impl<H> Turns<H> {
    pub fn new(handler: H) -> Self {
        Self { handler, sent: Requests::default(), received: Requests::default() }
    }
}

impl<H: OffersMessageHandler> OffersMessageHandler for Turns<H> {
    fn handle_message(
        &self,
        message: OffersMessage,
        context: Option<OffersContext>,
        responder: Option<Responder>,
    ) -> Option<(OffersMessage, ResponseInstruction)> {
        let request = signature(&message);
        let answer = self.handler.handle_message(message, context, responder)?;
        TURNS.set(request.map(|request| self.received.count(request)).into_iter().collect());
        Some(answer)
    }

    fn release_pending_messages(&self) -> Vec<(OffersMessage, MessageSendInstructions)> {
        let pending = self.handler.release_pending_messages();
        // LDK releases a copy of a request for each pair of a path and a reply path. Together they are one attempt.
        // For each request, this has its number of earlier attempts, and how many copies this one has so far.
        let mut attempts = HashMap::new();
        let mut copies = Vec::new();
        for message in pending {
            let Some(request) = signature(&message.0) else {
                copies.push((0, 0, message));
                continue;
            };
            let (earlier, rank) = attempts.entry(request).or_insert_with(|| (self.sent.count(request), 0));
            // A repeat takes the next two ways.
            for turn in (2 * *earlier).saturating_sub(1)..=2 * *earlier {
                copies.push((*rank, turn, message.clone()));
                *rank += 1;
            }
        }
        // A full buffer or a rate limit drops the last messages, so no request's spare copies go before another request.
        copies.sort_by_key(|(rank, ..)| *rank);
        let (turns, messages) = copies.into_iter().map(|(_, turn, message)| (turn, message)).unzip();
        TURNS.set(turns);
        messages
    }
}

/// The signature identifies a request for an invoice, and stays the same in its repeats.
fn signature(message: &OffersMessage) -> Option<Signature> {
    match message {
        OffersMessage::InvoiceRequest(request) => Some(request.signature()),
        _ => None,
    }
}

/// The latest requests, with a place for each time that one was seen.
#[derive(Default)]
struct Requests(Mutex<VecDeque<Signature>>);

impl Requests {
    /// Notes a request, and returns how often it was seen before.
    fn count(&self, request: Signature) -> usize {
        let mut latest = self.0.lock();
        let before = latest.iter().filter(|seen| **seen == request).count();
        latest.truncate(REMEMBERED - 1);
        latest.push_front(request);
        before
    }
}
