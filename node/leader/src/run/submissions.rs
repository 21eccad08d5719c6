//! The gateways' calls `Submit` and `Fence`, which concern both payments and withdrawals.

use holdfast_model::PaymentStatus;
use holdfast_payments::records::{payment_message, undecided_message};
use holdfast_proto::{
    client_key::Rail,
    error::Error,
    node::v1::{self, fence_request::Subject, submit_request::Call},
};
use holdfast_requests::{
    calls::parse,
    gateways::{Spending, Submission},
    quarantine::Suspect,
    spend::Permit,
};

use super::LightningNode;

impl LightningNode {
    pub async fn submit(&self, request: v1::SubmitRequest) -> Result<v1::SubmitResponse, Error> {
        let suspect = Suspect::request(&request);
        let answer = self.requests.spend_for_gateway(suspect, |permit| self.carry_out(permit, request)).await?;
        Ok(v1::SubmitResponse { now: Some(self.gateways.now()), ..answer })
    }

    async fn carry_out(&self, permit: Permit, mut request: v1::SubmitRequest) -> Result<v1::SubmitResponse, Error> {
        let mut answer = v1::SubmitResponse::default();
        match request.call.take().ok_or_else(|| Error::misuse("call", "is missing, or unknown to this replica"))? {
            Call::PayInvoice(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.payment = Some(self.payments.sending.pay(permit, call, Some(submission)).await?);
            }
            Call::PayOffer(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.payment = Some(self.payments.offers.pay_offer(permit, call, Some(submission)).await?);
            }
            Call::SendKeysend(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.payment = Some(self.payments.sending.keysend(permit, call, Some(submission)).await?);
            }
            Call::CreateRefund(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.payment = self.payments.offers.create_refund(permit, call, Some(submission)).await?.payment;
            }
            Call::SendToRoute(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer = self.payments.sending.send_to_route(permit, call, submission).await?;
            }
            Call::SendCoins(call) => {
                let submission = Submission::parse(&request, &call.idempotency_key)?;
                answer.withdrawal = Some(self.onchain.submit(permit, call, submission).await?);
            }
        }
        Ok(answer)
    }

    pub async fn fence(&self, request: v1::FenceRequest) -> Result<v1::FenceResponse, Error> {
        self.calls.must_run()?;
        // Commits that the database has lost may have paid.
        self.admit().await?;
        let subject = match request.subject.ok_or_else(|| Error::misuse("subject", "is missing"))? {
            Subject::Payments(false) => return Err(Error::misuse("payments", "is false: send `failures` instead")),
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
                if self.payments.sending.accepted.is_staged(&id) {
                    self.calls.committed().await?;
                }
                let row = self.payments.sending.outbound_row(id).await?;
                let view = self.restore().view();
                let may_be_paid = match &row {
                    Some(row) => row.status == PaymentStatus::Failed && view.may_lack_payments,
                    None => view.is_undecided,
                };
                if may_be_paid {
                    // An error would hold up the gateway's whole stream.
                    return Ok(v1::FenceResponse { payment: Some(undecided_message(id, row)) });
                }
                row
            }
            Subject::IdempotencyKey(key) => {
                let used = self.calls.use_of(&key).await?;
                match used.attempt()? {
                    Some(row) => Some(row.clone()),
                    None => match used.not_found(Rail::Lightning, &self.restore().view()) {
                        Error::NotFound(_) => None,
                        doubt => return Err(doubt),
                    },
                }
            }
            Subject::Payments(_) | Subject::Withdrawals(_) | Subject::Failures(_) => None,
        };
        if confirms_failures {
            self.restore().confirm_failures(async { Ok(()) }).await?;
        }
        Ok(v1::FenceResponse { payment: row.map(payment_message) })
    }
}
