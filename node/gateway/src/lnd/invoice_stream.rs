//! `SubscribeInvoices`: the node's own invoices and the imported ones, in the order of their indexes.
//!
//! Imported invoices come first. Only those that LND has settled after the switch have settle indexes between the node's own.

use holdfast_client::v1::{
    self, PaymentDirection::Inbound, PaymentStatus, event::Subject, find_imported_request::Start as Imported,
    list_payments_request::Start,
};
use holdfast_proto::node::signed;
use tonic::Status;

use super::{
    imported::{self, Found},
    invoices::{invoice, with_channels},
    payments::{about, read_ahead, whole},
    proto::lnrpc,
};
use crate::{
    confirmed::Confirmed,
    feed::Entry,
    gateway::{Call, ShortIds},
    methods::Answers,
};

/// Sends each invoice when it is added, and when it is settled. With an index, it first sends those after it.
pub async fn subscribe(call: Call, request: lnrpc::InvoiceSubscription, answers: Answers) -> Result<(), Status> {
    // Before the lists, so that nothing falls between them and the events.
    let events = Confirmed::new(&call.gateway, call.gateway.feed.subscribe().await?).without_deposits().with_overdue();
    let mut stream = Stream { call: &call, answers, events, added: 0, settled: 0, imported: 0 };
    if request.add_index > 0 {
        stream.replay_added(signed(request.add_index)).await?;
    }
    if request.settle_index > 0 {
        stream.replay_settled(signed(request.settle_index)).await?;
    } else {
        // This tells the node that a client has switched to it.
        find_imported(&call, Imported::AfterSettleIndex(i64::MAX), 1).await?;
    }
    stream.follow().await
}

struct Stream<'a> {
    call: &'a Call,
    answers: Answers,
    events: Confirmed<'a>,
    /// The last add index of the node's own that was replayed.
    added: i64,
    /// The last settle index of the node's own that was replayed, or left to `events` for lack of a receipt.
    settled: i64,
    /// The client has all imported invoices through this settle index.
    imported: i64,
}

impl Stream<'_> {
    async fn replay_added(&mut self, mut after: i64) -> Result<(), Status> {
        let last_imported = loop {
            let before = after;
            let page = find_imported(self.call, Imported::AfterIndex(after), i32::MAX).await?;
            for entry in &page.entries {
                if signed(entry.add_index) > after {
                    self.answers.send(entry).await;
                    after = signed(entry.add_index);
                }
            }
            if after == before {
                break page.last_index;
            }
        };
        let mut pages = Pages::new(Start::AfterSequence(after.max(last_imported)));
        while let Some(payments) = pages.next(self.call).await? {
            let short_ids = self.call.short_ids(&payments).await;
            for payment in payments {
                self.answers.send(&invoice(&payment, &short_ids)).await;
                self.added = payment.sequence;
            }
        }
        Ok(())
    }

    async fn replay_settled(&mut self, after: i64) -> Result<(), Status> {
        let ends = find_imported(self.call, Imported::AfterSettleIndex(after), 1).await?;
        self.imported = after;
        let mut pages = Pages::new(Start::AfterSettleSequence(after.max(ends.last_settle_index)));
        while let Some(payments) = pages.next(self.call).await? {
            let short_ids = self.call.short_ids(&payments).await;
            for payment in payments {
                let follows_a_gap = payment.settle_sequence > self.settled.max(after).saturating_add(1);
                if follows_a_gap && ends.last_index > 0 {
                    self.send_imported(payment.settle_sequence).await?;
                }
                if self.events.replays(&payment) {
                    self.answers.send(&invoice(&payment, &short_ids)).await;
                }
                self.settled = self.settled.max(payment.settle_sequence);
            }
        }
        // A newer import comes as an event, after the node's own payments that precede it.
        self.send_imported(ends.last_settle_index.max(ends.last_late_settle_index)).await
    }

    /// Sends the imported invoices that the client lacks, through this settle index.
    async fn send_imported(&mut self, through: i64) -> Result<(), Status> {
        while self.imported < through {
            let before = self.imported;
            for entry in find_imported(self.call, Imported::AfterSettleIndex(before), i32::MAX).await?.entries {
                // An invoice with a wrong seal has no `settle_index`.
                let index = signed(entry.settle_index);
                if self.imported < index && index <= through {
                    self.answers.send(&entry).await;
                    self.imported = index;
                }
            }
            if self.imported == before {
                break;
            }
        }
        Ok(())
    }

    async fn follow(mut self) -> Result<(), Status> {
        let mut owed = self.events.awaited_hashes();
        loop {
            let entries = self.call.visible(self.events.next().await?).await?;
            read_ahead(self.call, &entries, adds_or_settles).await?;
            for entry in entries {
                if let Some(Subject::Imported(late)) = &entry.event.subject {
                    if self.imported == 0 {
                        self.imported = late.first_settle_index.saturating_sub(1);
                    }
                    self.send_imported(late.last_settle_index).await?;
                }
                if !adds_or_settles(&entry) {
                    continue;
                }
                let is_added = entry.event.kind() == v1::EventKind::PaymentCreated;
                let payment = whole(self.call, &entry).await?;
                if is_added && payment.sequence > self.added {
                    let open = v1::Payment { status: PaymentStatus::Pending.into(), expired: false, ..payment.clone() };
                    self.answers.send(&invoice(&open, &ShortIds::new())).await;
                } else if !is_added && (owed.remove(&payment.payment_hash) || payment.settle_sequence > self.settled) {
                    self.answers.send(&with_channels(self.call, payment).await).await;
                }
            }
        }
    }
}

fn adds_or_settles(entry: &Entry) -> bool {
    about(entry, Inbound).is_some()
        && matches!(entry.event.kind(), v1::EventKind::PaymentCreated | v1::EventKind::PaymentSucceeded)
}

async fn find_imported(call: &Call, start: Imported, limit: i32) -> Result<Found<lnrpc::Invoice>, Status> {
    imported::ask(call, v1::FindImportedRequest { start: Some(start), limit, ..Default::default() }).await
}

/// The request for the next page of the node's inbound payments, if there is one.
struct Pages(Option<v1::ListPaymentsRequest>);

impl Pages {
    fn new(start: Start) -> Self {
        let direction = Inbound.into();
        Self(Some(v1::ListPaymentsRequest { direction, start: Some(start), include_parts: true, ..Default::default() }))
    }

    async fn next(&mut self, call: &Call) -> Result<Option<Vec<v1::Payment>>, Status> {
        let Some(request) = self.0.take() else { return Ok(None) };
        let page = call.whole_page(&request).await?;
        if !page.next_page_token.is_empty() {
            self.0 = Some(v1::ListPaymentsRequest { page_token: page.next_page_token, ..request });
        }
        Ok(Some(page.payments))
    }
}
