//! Keeps streams and webhooks from reporting the failure of a payment that another call has begun again.

use holdfast_client::v1::{self, PaymentDirection::Outbound, PaymentStatus::Failed, event, fence_request::Subject};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::gateway::{Gateway, POLL};

/// Make a new one for each batch of events.
pub struct Failures<'a> {
    gateway: &'a Gateway,
    /// A fence serves for as long as it took, or a burst of failures would stall the stream.
    fenced_until: Instant,
}

impl<'a> Failures<'a> {
    pub fn new(gateway: &'a Gateway) -> Self {
        Self { gateway, fenced_until: Instant::now() }
    }

    /// The same as [`Self::retry_of`], for clients that see labels. Under another label, it is another payment.
    pub async fn is_outdated(&mut self, event: &v1::Event) -> bool {
        let Some(event::Subject::Payment(then)) = &event.subject else { return false };
        self.retry_of(then).await.is_some_and(|retry| retry.label == then.label)
    }

    /// The pending or paid payment that has replaced a failed one. Call it right before you send the failure. Waits while
    /// no replica leads.
    pub async fn retry_of(&mut self, then: &v1::Payment) -> Option<v1::Payment> {
        while then.direction() == Outbound && then.status() == Failed {
            match self.read(then.payment_id.clone()).await {
                Ok(now) => return (now.status() != Failed).then_some(now),
                Err(status) if status.code() == Code::NotFound => break,
                Err(status) => tracing::debug!(error = status.message(), "cannot confirm a failure yet"),
            }
            sleep(POLL).await;
        }
        None
    }

    async fn read(&mut self, payment_id: String) -> Result<v1::Payment, Status> {
        let began = Instant::now();
        if began >= self.fenced_until {
            self.gateway.fence(Subject::Payments(true)).await?;
            self.fenced_until = Instant::now() + began.elapsed().min(POLL / 4);
        }
        let request = v1::GetPaymentRequest { payment_id, direction: Outbound.into(), ..Default::default() };
        let now = self.gateway.node.call(&request, |mut client, q| async move { client.get_payment(q).await });
        now.await.map_err(|failure| failure.status())
    }
}
