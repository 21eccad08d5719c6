//! Keeps streams and webhooks from reporting the failure of a payment that another call has begun again.

use std::{sync::Arc, time::Duration};

use holdfast_client::v1::{self, PaymentDirection::Outbound, PaymentStatus::Failed, event, fence_request::Subject};
use tokio::time::sleep;
use tonic::Code;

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
    /// The event for a client that sees keys and labels. Call it right before you send that.
    pub async fn still_true(&self, event: &v1::Event) -> Option<v1::Event> {
        let Some(retry) = self.retry_of(event).await else { return Some(event.clone()) };
        let then = failure(event)?;
        if !then.idempotency_key.is_empty() && !self.has_failed(&then.idempotency_key).await {
            return None;
        }
        let attempt = failed_attempt(then, &retry)?;
        Some(v1::Event { subject: Some(event::Subject::Payment(attempt)), ..event.clone() })
    }

    /// Whether the attempt under this key has still failed: its own success can come late. Waits while no replica leads.
    async fn has_failed(&self, key: &str) -> bool {
        let request = v1::GetPaymentRequest { idempotency_key: key.to_owned(), ..Default::default() };
        loop {
            match self.node.call(&request, |mut client, q| async move { client.get_payment(q).await }).await {
                Ok(attempt) => return attempt.status() == Failed,
                // The database has lost the key. Waiting for an operator would hold up the whole stream.
                Err(error) if !matches!(error.status().code(), Code::Unavailable | Code::Aborted) => return false,
                Err(error) => tracing::debug!(%error, "cannot confirm a failure yet"),
            }
            sleep(POLL).await;
        }
    }

    /// The pending or paid payment that has replaced a failed one. Waits while no replica leads.
    pub async fn retry_of(&self, event: &v1::Event) -> Option<v1::Payment> {
        let then = failure(event)?;
        loop {
            match self.fence(Subject::PaymentId(then.payment_id.clone())).await {
                Ok(now) => return now.payment.filter(|now| now.status() != Failed),
                Err(status) => tracing::debug!(error = status.message(), "cannot confirm a failure yet"),
            }
            sleep(POLL).await;
        }
    }
}

/// After a retry, the first key has failed, but the hash has not, and neither has a label that the retry shares. So this
/// names only what has failed. `None` if that leaves no name.
fn failed_attempt(then: &v1::Payment, retry: &v1::Payment) -> Option<v1::Payment> {
    // Each retry has a new sequence. With the old one, the failure itself is in doubt after a loss of commits.
    if retry.sequence == then.sequence {
        return None;
    }
    let mut attempt = then.clone();
    (attempt.payment_id, attempt.payment_hash, attempt.invoice) = Default::default();
    if attempt.label == retry.label {
        attempt.label.clear();
    }
    (!attempt.idempotency_key.is_empty() || !attempt.label.is_empty()).then_some(attempt)
}

fn failure(event: &v1::Event) -> Option<&v1::Payment> {
    let Some(event::Subject::Payment(then)) = &event.subject else { return None };
    (then.direction() == Outbound && then.status() == Failed).then_some(then)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retried_failure_names_its_key_and_nothing_that_the_retry_shares() {
        let payment = |key: &str, label: &str| v1::Payment {
            idempotency_key: key.into(),
            label: label.into(),
            ..Default::default()
        };
        let of_hash = |it| v1::Payment { payment_id: "ab".into(), payment_hash: "ab".into(), ..it };
        let retry = v1::Payment { sequence: 2, ..of_hash(payment("", "rent")) };
        let reported = |key, label| failed_attempt(&of_hash(payment(key, label)), &retry);
        assert_eq!(failed_attempt(&v1::Payment { sequence: 2, ..payment("first", "tea") }, &retry), None);
        assert_eq!(reported("first", "rent"), Some(payment("first", "")));
        assert_eq!(reported("first", "tea"), Some(payment("first", "tea")));
        assert_eq!(reported("", "tea"), Some(payment("", "tea")));
        assert_eq!(reported("", "rent"), None);
    }
}
