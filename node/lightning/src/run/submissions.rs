//! The gateways' calls `Submit` and `Fence`, which concern both payments and withdrawals.

use bitcoin::{Txid, hashes::Hash};
use holdfast_model::PaymentStatus;
use holdfast_proto::{
    error::Error,
    node::v1::{
        self,
        fence_request::{Failures, Subject},
        submit_request::Call,
    },
    signer::v1::OrderState,
};

use super::LightningNode;
use crate::{
    calls::parse,
    gateways::{Spending, Submission, is_denial},
    payments::records::{payment_message, undecided_message},
    restore::MAY_BE_LOST,
};

impl LightningNode {
    pub async fn submit(&self, request: v1::SubmitRequest) -> Result<v1::SubmitResponse, Error> {
        let outcome = self.carry_out(request).await;
        if outcome.as_ref().map_or_else(is_denial, has_failed) {
            self.restore().failures_witnessed().await?;
        }
        let answer = match outcome {
            Err(Error::Refused { rule, why: reason }) => {
                v1::SubmitResponse { refusal: Some(v1::SubmitRefusal { rule, reason }), ..Default::default() }
            }
            answer => answer?,
        };
        Ok(v1::SubmitResponse { now: Some(self.gateways.now()), ..answer })
    }

    async fn carry_out(&self, mut request: v1::SubmitRequest) -> Result<v1::SubmitResponse, Error> {
        let mut answer = v1::SubmitResponse::default();
        match request.call.take().ok_or_else(|| Error::misuse("call", "is missing, or unknown to this replica"))? {
            Call::PayInvoice(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.payment = Some(self.payments.sending.pay(call, Some(submission)).await?);
            }
            Call::PayOffer(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.payment = Some(self.payments.offers.pay_offer(call, Some(submission)).await?);
            }
            Call::SendKeysend(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.payment = Some(self.payments.sending.keysend(call, Some(submission)).await?);
            }
            Call::CreateRefund(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.payment = self.payments.offers.create_refund(call, Some(submission)).await?.payment;
            }
            Call::SendToRoute(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer = self.payments.sending.send_to_route(call, submission).await?;
            }
            Call::SendCoins(call) => {
                if let Some(sent) = self.lost_withdrawal(&call).await? {
                    return Ok(v1::SubmitResponse { withdrawal: Some(sent), ..answer });
                }
                let (submission, onchain) = (Submission::parse(&request, &call.idempotency_key)?, self.onchain.clone());
                let token = submission.token().map(str::to_owned);
                let send = move |may_begin| async move { onchain.send_or_repeat(call, token, may_begin).await };
                answer.withdrawal = Some(self.gateways.withdraw(submission, send).await?);
            }
        }
        Ok(answer)
    }

    /// Returns the transaction if lost commits have sent this withdrawal, and fails if they may have. The signers would
    /// refuse it, and the client would read that as "not sent".
    pub async fn lost_withdrawal(&self, call: &v1::SendCoinsRequest) -> Result<Option<v1::SendCoinsResponse>, Error> {
        if self.restore().loss_accepted_ms().is_none()
            || self.calls.reader().payment_key(&call.idempotency_key).await?.is_some()
        {
            return Ok(None);
        }
        if call.order.is_empty() && !call.idempotency_key.is_empty() && self.restore().is_undecided() {
            return Err(Error::Internal(MAY_BE_LOST.into()));
        }
        let outcome = self.payments.sending.outcome_of_order(&call.order).await?;
        let sent = match (outcome.state(), Txid::from_slice(&outcome.txid)) {
            (OrderState::Unknown | OrderState::Unpaid, _) if self.restore().may_lack_orders() => {
                let remedy = "look for it on the chain, and run `holdfast database decide --rest --failed`";
                return Err(Error::Internal(format!("the lost guard may have signed this withdrawal: {remedy}")));
            }
            (OrderState::Unknown | OrderState::Unpaid, _) => return Ok(None),
            (OrderState::InUse | OrderState::CarriedOut, Ok(txid)) => self.onchain.sent_as(call, txid)?,
            _ => None,
        };
        // Only the same coins make the repeat a replacement.
        if sent.is_some() || outcome.state() == OrderState::InUse && self.onchain.has_attempt(call)? {
            // A first call under this key may still wait for its commit.
            return self.calls.committed().await.map(|()| sent);
        }
        let remedy = "ask again after the next block, or look for it in the signers' journal";
        Err(Error::Internal(format!("the database has lost this withdrawal, and it may be sent: {remedy}")))
    }

    pub async fn fence(&self, request: v1::FenceRequest) -> Result<v1::FenceResponse, Error> {
        self.calls.must_run()?;
        // Commits that the database has lost may have paid.
        self.restore().admit()?;
        let subject = match request.subject.ok_or_else(|| Error::misuse("subject", "is missing"))? {
            // Older gateways send this form.
            Subject::Payments(false) => Subject::Failures(Failures {}),
            subject => subject,
        };
        let is_on_chain = matches!(subject, Subject::Withdrawals(_));
        let spending = if is_on_chain { Spending::Withdrawals } else { Spending::Payments };
        // A gateway sends `Failures` after a fenced read, which may show failures that are newer than its fence.
        if !matches!(subject, Subject::Failures(_)) {
            self.gateways.fence(spending, matches!(subject, Subject::PaymentId(_))).await?;
        }
        let confirms_failures = !is_on_chain && !matches!(subject, Subject::Payments(_));
        let row = match subject {
            Subject::PaymentId(id) => {
                let id = parse::hash("payment_id", &id)?;
                // A retry that came while the fence waited has missed its commit.
                if self
                    .payments
                    .sending
                    .accepted
                    .get(&id)
                    .is_some_and(|retry| retry.commit > self.calls.queue().commits())
                {
                    self.calls.committed().await?;
                }
                let row = self.payments.sending.outbound_row(id).await?;
                let may_be_paid = match &row {
                    Some(row) => row.status == PaymentStatus::Failed && self.restore().may_lack_payments(),
                    None => self.restore().is_undecided(),
                };
                if may_be_paid {
                    // An error would hold up the gateway's whole stream.
                    return Ok(v1::FenceResponse { payment: Some(undecided_message(id, row)) });
                }
                row
            }
            Subject::IdempotencyKey(key) => {
                let row = self.calls.reader().attempt(&key).await?;
                if row.is_none() {
                    self.restore().must_be_decided()?;
                }
                row
            }
            Subject::Payments(_) | Subject::Withdrawals(_) | Subject::Failures(_) => None,
        };
        if confirms_failures {
            self.restore().failures_witnessed().await?;
        }
        Ok(v1::FenceResponse { payment: row.map(payment_message) })
    }
}

fn has_failed(answer: &v1::SubmitResponse) -> bool {
    answer.failed_part.is_some() || answer.payment.as_ref().is_some_and(|it| it.status() == v1::PaymentStatus::Failed)
}
