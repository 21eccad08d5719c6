//! Keeps streams and webhooks from reporting the failure of a payment that another call has begun again.

use std::{sync::Arc, time::Duration};

use holdfast_client::v1::{self, PaymentDirection::Outbound, PaymentStatus::Failed, event, fence_request::Subject};
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::{
    feed::Entry,
    gateway::{Call, Gateway, POLL},
};

const FAILURES_AT_ONCE: usize = 32;
/// Roughly what a check costs the leader. Most of its time is the wait for a fence.
const PRICE: Duration = Duration::from_millis(2);

/// The events that a stream checks at the same time, and then sends together. One by one, a burst of failures would stall it.
pub fn bursts(entries: &[Arc<Entry>]) -> Vec<&[Arc<Entry>]> {
    let mut failures = 0_usize;
    let is_last = |entry: &Arc<Entry>| {
        failure(&entry.event).is_some() && {
            failures += 1;
            failures.is_multiple_of(FAILURES_AT_ONCE)
        }
    };
    entries.split_inclusive(is_last).collect()
}

impl Call {
    /// Call it before you check the burst.
    pub async fn pay_for(&self, burst: &[Arc<Entry>]) {
        let failures: u32 = burst.iter().map(|entry| u32::from(failure(&entry.event).is_some())).sum();
        self.gateway.pace.bulk.of(&self.token).pay(PRICE * failures).await;
    }
}

impl Gateway {
    /// The event for a client that sees labels. Call it right before you send that.
    ///
    /// After a retry under another label, the first label has failed, but the hash has not. So the event names only the label.
    pub async fn still_true(&self, event: &v1::Event) -> Option<v1::Event> {
        let Some(retry) = self.retry_of(event).await else { return Some(event.clone()) };
        let mut then = failure(event).filter(|then| !then.label.is_empty() && then.label != retry.label)?.clone();
        (then.payment_id, then.payment_hash, then.invoice) = Default::default();
        Some(v1::Event { subject: Some(event::Subject::Payment(then)), ..event.clone() })
    }

    /// The pending or paid payment that has replaced a failed one. Waits while no replica leads.
    pub async fn retry_of(&self, event: &v1::Event) -> Option<v1::Payment> {
        let then = failure(event)?;
        loop {
            match self.fenced(then.payment_id.clone()).await {
                Ok(now) => return now.filter(|now| now.status() != Failed),
                Err(status) if status.code() == Code::NotFound => return None,
                Err(status) => tracing::debug!(error = status.message(), "cannot confirm a failure yet"),
            }
            sleep(POLL).await;
        }
    }

    async fn fenced(&self, payment_id: String) -> Result<Option<v1::Payment>, Status> {
        if let Some(answer) = self.fence(Subject::PaymentId(payment_id.clone())).await? {
            return Ok(answer.payment);
        }
        let request = v1::GetPaymentRequest { payment_id, direction: Outbound.into(), ..Default::default() };
        let now = self.node.call(&request, |mut client, q| async move { client.get_payment(q).await });
        now.await.map(Some).map_err(|failure| failure.status())
    }
}

fn failure(event: &v1::Event) -> Option<&v1::Payment> {
    let Some(event::Subject::Payment(then)) = &event.subject else { return None };
    (then.direction() == Outbound && then.status() == Failed).then_some(then)
}
