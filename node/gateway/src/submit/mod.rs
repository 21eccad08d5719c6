//! Hands the calls that spend to the leader, and asks about them so that "failed" and "unknown" are final.
//!
//! Before a client hears either, the leader commits a denial. Each call says when it arrived here, and the leader refuses
//! one that is older than a denial. So it does not matter where a call waits, or for how long.

mod failures;
mod roll_call;

use std::{slice, sync::Arc};

pub use holdfast_client::v1::submit_request::Call as Spend;
use holdfast_client::{
    Answer, Client, Error, Patience,
    v1::{
        self, PaymentDirection, PaymentStatus,
        fence_request::{Failures, Subject},
    },
};
use holdfast_proto::{
    Message,
    node::{self, AMOUNT_MISSING, signed},
    rule::Rule,
    signer::v1::SignedOrder,
};
use tonic::{Code, Response, Status};

pub use self::failures::bursts;
use crate::{
    gateway::{Call, Gateway, misuse, status_of},
    leader::ask,
};

/// Each answer has a new reading of the leader's clock, which may prove that a call came after the denial.
const READINGS: usize = 8;
/// Why a token with a limit cannot use `send_all`.
pub const NAME_THE_AMOUNT: &str = "a macaroon with a limit must name the amount";

impl Call {
    /// Submits a call that has its key and its orders, and may cost `msat`. Submit it again to follow it.
    pub async fn submit(&self, call: Spend, msat: u64) -> Result<v1::SubmitResponse, Status> {
        self.submit_part(call, msat, msat).await
    }

    /// The same for a part of a payment that may cost `all_msat`.
    pub async fn submit_part(&self, call: Spend, msat: u64, all_msat: u64) -> Result<v1::SubmitResponse, Status> {
        let refusal = self.token.payment_limit_msat.filter(|limit_msat| all_msat > *limit_msat).map(|limit_msat| {
            let reason = format!(
                "this may cost {all_msat}msat with its fee limit, and the macaroon allows {limit_msat}msat: lower the \
                 amount or the fee limit, or use a macaroon with a higher --max-payment"
            );
            v1::SubmitRefusal::new(Rule::TokenLimit, reason)
        });
        self.submit_or_refuse(call, msat, refusal).await
    }

    /// Refuses a withdrawal that has no amount, and may not send everything. If it repeats one that was sent, this returns
    /// that one, which only the leader knows.
    pub async fn refuse_without_amount(&self, request: v1::SendCoinsRequest) -> Result<v1::SubmitResponse, Status> {
        let (rule, reason) = match request.send_all {
            true => (Rule::TokenLimit, NAME_THE_AMOUNT),
            false => (Rule::NoAmount, AMOUNT_MISSING),
        };
        let refusal = v1::SubmitRefusal::new(rule, reason);
        self.submit_or_refuse(Spend::SendCoins(request), 0, Some(refusal)).await
    }

    async fn submit_or_refuse(
        &self,
        mut call: Spend,
        msat: u64,
        refusal: Option<v1::SubmitRefusal>,
    ) -> Result<v1::SubmitResponse, Status> {
        let of_key = self.key_flaw.clone().map(|reason| v1::SubmitRefusal::new(Rule::FlawedKey, reason));
        let refusal = refusal.or(of_key).or_else(|| self.ticket.refusal.get().cloned());
        if let Some(refusal) = &refusal {
            // A hijacked replica would use the orders.
            match &mut call {
                Spend::PayInvoice(request) => request.order.clear(),
                Spend::PayOffer(request) => request.order.clear(),
                Spend::SendKeysend(request) => request.order.clear(),
                Spend::SendToRoute(request) => request.order.clear(),
                Spend::SendCoins(request) => {
                    // After a restore, the leader needs it to ask the signers whether they have paid.
                    request.order = without_signatures(&request.order);
                    request.more_payouts.iter_mut().for_each(|payout| payout.order.clear());
                }
                Spend::CreateRefund(_) if refusal.rule() == Rule::FlawedKey => {}
                Spend::CreateRefund(request) if refusal.rule() == Rule::UnsupportedField => request.order.clear(),
                // The outcome of its key would be a text that is worth more than the limit.
                Spend::CreateRefund(_) => return Err(refused(refusal.clone())),
            }
        }
        let charge = self
            .token
            .daily_limit_msat
            .filter(|_| refusal.is_none())
            .map(|limit_msat| v1::TokenCharge { daily_limit_msat: signed(limit_msat), amount_msat: signed(msat) });
        if !matches!(call, Spend::SendCoins(_)) {
            self.ticket.key.get_or_init(|| key_of(&call).to_owned());
        }
        let token_id = self.token.id.clone();
        let request = v1::SubmitRequest { call: Some(call), charge, token_id, refusal, ..Default::default() };
        let answer = self.until_decided(request).await;
        self.ticket.close();
        answer
    }

    /// Answers without parts, like a repeat of the call.
    pub async fn submit_payment(&self, call: Spend, msat: u64) -> Result<v1::Payment, Status> {
        Ok(v1::Payment { parts: Vec::new(), ..self.submit_for_routes(call, msat).await? })
    }

    /// A payment that succeeds during this call usually comes with the parts that have arrived.
    pub async fn submit_for_routes(&self, call: Spend, msat: u64) -> Result<v1::Payment, Status> {
        self.submit(call, msat).await?.payment.ok_or_else(no_outcome)
    }

    async fn until_decided(&self, mut request: v1::SubmitRequest) -> Result<v1::SubmitResponse, Status> {
        let (clock, (arrival, mut arrived)) = (&self.gateway.clock, self.arrival);
        for readings in 0..=READINGS {
            if readings == READINGS {
                let reason = "a client has heard that this is not paid while the call was on its way: send it again";
                request.refusal = Some(v1::SubmitRefusal::new(Rule::Denied, reason));
            }
            arrived = clock.before(arrival, arrived);
            let submit = |mut client: Client| {
                let request = v1::SubmitRequest { arrived: Some(arrived), ..request.clone() };
                async move { client.submit(request).await }
            };
            let answer = self.gateway.ask_leader(self.patience, submit).await?;
            clock.set(answer.now);
            match answer.refusal {
                None => return Ok(answer),
                Some(refusal) if refusal.rule() == Rule::Late => {}
                Some(refusal) => return Err(refused(refusal)),
            }
        }
        Err(no_outcome())
    }

    /// `GetPayment`, with an answer on which a client can refund its user.
    pub async fn payment(&self, request: v1::GetPaymentRequest) -> Result<v1::Payment, Status> {
        let found = ask!(self.quickly(), get_payment, request.clone()).await;
        let is_unpaid = match &found {
            Ok(it) => is_failure(it),
            Err(status) => status.code() == Code::NotFound && request.direction() != PaymentDirection::Inbound,
        };
        if !is_unpaid {
            return found;
        }
        self.fence_payments().await?;
        if found.is_err() && !request.idempotency_key.is_empty() {
            // The key may belong to a withdrawal that is still on its way.
            self.fence_withdrawals().await?;
        }
        let found = ask!(self.quickly(), get_payment, request).await?;
        self.confirm_failures(slice::from_ref(&found)).await?;
        Ok(found)
    }

    /// Call it after a fenced read. Then no older copy of the database can continue a payment that it shows as failed.
    pub async fn confirm_failures(&self, read: &[v1::Payment]) -> Result<(), Status> {
        if read.iter().any(is_failure) {
            self.gateway.fence(Subject::Failures(Failures {})).await?;
        }
        Ok(())
    }

    /// Call it before you read what may show a payment as failed, or lack it. This call must not pay afterwards.
    pub async fn fence_payments(&self) -> Result<(), Status> {
        self.ticket.close();
        self.gateway.fence(Subject::Payments(true)).await.map(drop)
    }

    /// Call it before a client gets the list of transactions, in which it may look for a withdrawal that it gave up.
    pub async fn fence_withdrawals(&self) -> Result<(), Status> {
        self.gateway.fence(Subject::Withdrawals(true)).await.map(drop)
    }
}

impl Gateway {
    async fn fence(&self, subject: Subject) -> Result<v1::FenceResponse, Status> {
        let request = v1::FenceRequest { subject: Some(subject) };
        let fence = |mut client: Client| {
            let request = request.clone();
            async move { client.fence(request).await }
        };
        // No error may read as an answer.
        let answer = self.ask_leader(Patience::Limited, fence).await;
        answer.map_err(|status| node::status(Error::unavailable(status.message())))
    }

    async fn ask_leader<A, F>(&self, patience: Patience, call: impl Fn(Client) -> F) -> Result<A, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let answer = self.node.on_leader(patience, |leader: Arc<Answer>| call(leader.client())).await;
        answer.map(Response::into_inner).map_err(status_of)
    }
}

pub fn no_outcome() -> Status {
    Status::internal("the leader has answered without an outcome: look the payment up")
}

fn is_failure(payment: &v1::Payment) -> bool {
    payment.status() == PaymentStatus::Failed && payment.direction() == PaymentDirection::Outbound
}

fn key_of(spend: &Spend) -> &str {
    let (Spend::PayInvoice(v1::PayInvoiceRequest { idempotency_key, .. })
    | Spend::PayOffer(v1::PayOfferRequest { idempotency_key, .. })
    | Spend::SendKeysend(v1::SendKeysendRequest { idempotency_key, .. })
    | Spend::SendToRoute(v1::SendToRouteRequest { idempotency_key, .. })
    | Spend::CreateRefund(v1::CreateRefundRequest { idempotency_key, .. })
    | Spend::SendCoins(v1::SendCoinsRequest { idempotency_key, .. })) = spend;
    idempotency_key
}

fn refused(refusal: v1::SubmitRefusal) -> Status {
    match refusal.rule() {
        Rule::NoAmount => misuse("amount_sat", refusal.reason),
        Rule::FlawedKey => misuse("idempotency_key", refusal.reason),
        rule => node::status(Error::refused(rule, refusal.reason)),
    }
}

/// Returns an order that identifies its withdrawal, but cannot pay it.
fn without_signatures(order: &[u8]) -> Vec<u8> {
    let order = SignedOrder::decode(order).unwrap_or_default().order;
    SignedOrder { order, ..SignedOrder::default() }.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_a_refused_withdrawal_keeps_nothing_that_authorises_it() {
        let vote = Some(holdfast_proto::signer::v1::Vote::default());
        let signed = SignedOrder { order: vec![1], certificates: vec![vec![2]], signature: vec![3], vote };
        let sent = SignedOrder::decode(&without_signatures(&signed.encode_to_vec())[..]).unwrap();
        assert_eq!(sent, SignedOrder { order: vec![1], ..SignedOrder::default() });
        assert!(without_signatures(&[]).is_empty());
    }
}
