//! Spends through a leader of release d57b3a5, during an upgrade. It knows no denials, and has calls of its own for budgets.

use holdfast_client::v1::{self, PaymentStatus};
use tonic::Status;

use super::{Spend, key_of, no_outcome, refused};
use crate::{
    gateway::{Call, is_certain, new_key},
    leader::ask,
};

pub async fn submit(call: &Call, request: v1::SubmitRequest) -> Result<v1::SubmitResponse, Status> {
    if let Some(refusal) = request.refusal {
        return Err(refused(refusal));
    }
    let spend = request.call.ok_or_else(no_outcome)?;
    let Some(v1::TokenCharge { daily_limit_msat, amount_msat }) = request.charge else {
        return carry_out(call, spend).await;
    };
    let (token_id, idempotency_key, reservation) = (request.token_id, key_of(&spend).to_owned(), new_key()?);
    let reserve = v1::ReserveBudgetRequest { token_id, daily_limit_msat, reservation, amount_msat, idempotency_key };
    let reserved = call.gateway.node.call(&reserve, |mut client, q| async move { client.reserve_budget(q).await });
    reserved.await.map_err(|failure| failure.status())?;
    let answer = carry_out(call, spend).await;
    // The leader settles a payment that ends later when it needs the room.
    if let Some(spent_msat) = answer.as_ref().map_or_else(|status| is_certain(status).then_some(0), cost_msat) {
        let settle =
            v1::SettleBudgetRequest { token_id: reserve.token_id, reservation: reserve.reservation, spent_msat };
        if let Err(error) = ask!(call.quickly(), settle_budget, settle).await {
            tracing::warn!(token = call.token.id, error = error.message(), "a reservation stays in the token's budget");
        }
    }
    answer
}

async fn carry_out(call: &Call, spend: Spend) -> Result<v1::SubmitResponse, Status> {
    let mut answer = v1::SubmitResponse::default();
    match spend {
        Spend::PayInvoice(request) => answer.payment = Some(ask!(call, pay_invoice, request).await?),
        Spend::PayOffer(request) => answer.payment = Some(ask!(call, pay_offer, request).await?),
        Spend::SendKeysend(request) => answer.payment = Some(ask!(call, send_keysend, request).await?),
        Spend::CreateRefund(request) => answer.payment = ask!(call, create_refund, request).await?.payment,
        Spend::SendToRoute(_) => return Err(Status::failed_precondition("the leader takes no routes: upgrade it")),
        Spend::SendCoins(request) => answer.withdrawal = Some(ask!(call, send_coins, request).await?),
    }
    Ok(answer)
}

/// `None` while the outcome is open.
fn cost_msat(answer: &v1::SubmitResponse) -> Option<i64> {
    if let Some(sent) = &answer.withdrawal {
        return sent.amount_sat.checked_add(sent.fee_sat)?.checked_mul(1000);
    }
    let payment = answer.payment.as_ref()?;
    match payment.status() {
        PaymentStatus::Succeeded => payment.amount_msat?.checked_add(payment.fee_msat?),
        PaymentStatus::Failed => Some(0),
        _ => None,
    }
}
