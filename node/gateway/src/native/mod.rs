//! Holdfast's own API, `holdfast.node.v1`, for clients that have a token instead of a certificate.
//!
//! Most calls pass through unchanged, with an idempotency key if they lack one. Those that pay must bring their own
//! key, and get their order.

mod key;
mod lookups;
pub mod openapi;
pub mod resolve;

use std::{convert::identity, sync::Arc};

use futures::{FutureExt, future::join_all};
use holdfast_client::{orders::terms, v1};
use holdfast_proto::{
    client_key::{Rail, keysend_hash},
    node::ROUTES,
    roles::{OperatorRole, required},
};
use hyper::body::Bytes;
use prost::Message;
use prost_reflect::{DynamicMessage, MethodDescriptor, Value};
use tonic::Status;

use crate::{
    confirmed::Confirmed,
    contract::CONTRACT,
    funding,
    gateway::{Call, misuse, new_key},
    leader::ask,
    methods::{Answers, Api, Handler, Method, streaming, unary},
    spending::{RateFrom, clients_key},
    submit::{Spend, bursts},
    tickets::Spending,
};

pub const PREFIX: &str = "/holdfast/";

pub fn methods() -> Vec<Method> {
    let calls = CONTRACT.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let method = |descriptor: MethodDescriptor| {
        let (_, route) = ROUTES.iter().find(|(name, _)| *name == descriptor.name())?;
        let routes = std::slice::from_ref(route);
        let (_, role) = required(descriptor.name())?;
        let (spends, handler) = match spending_handler(descriptor.name()) {
            Some((spends, handler)) => (Some(spends), handler),
            None => (None, handler(&descriptor, role)?),
        };
        Some(Method { api: Api::Holdfast, role, spends, routes, handler, descriptor, status: identity })
    };
    calls.filter_map(method).collect()
}

fn spending_handler(name: &str) -> Option<(Spending, Handler)> {
    Some(match name {
        "PayInvoice" => (Spending::Payment, unary(pay_invoice)),
        "PayOffer" => (Spending::Payment, unary(pay_offer)),
        "SendKeysend" => (Spending::Payment, unary(send_keysend)),
        "CreateRefund" => (Spending::Payment, unary(create_refund)),
        "SendCoins" => (Spending::Withdrawal, unary(send_coins)),
        _ => return None,
    })
}

fn handler(descriptor: &MethodDescriptor, role: OperatorRole) -> Option<Handler> {
    Some(match descriptor.name() {
        "GetInfo" => unary(|call, _: v1::GetInfoRequest| async move { call.info().await }),
        "WatchEvents" => streaming(watch_events),
        "CheckLedger" => unary(check_ledger),
        "Handover" => unary(handover),
        "GetPayment" => unary(lookups::get_payment),
        "GetWithdrawal" => unary(lookups::get_withdrawal),
        "ListPayments" => unary(list_payments),
        "ListTransactions" => unary(list_transactions),
        "ListWithdrawals" => unary(list_withdrawals),
        "CancelWithdrawal" => unary(lookups::cancel_withdrawal),
        "BumpTransaction" => unary(bump),
        "ConsolidateCoins" => unary(consolidate),
        "OpenChannel" => unary(open_channel),
        "OpenChannels" => unary(|call, request| async move { funding::open(&call, request, RateFrom::Client).await }),
        "GetFunding" => unary(|call, request: v1::GetFundingRequest| async move {
            funding::get(&call, funding::parse_id(&request.funding_id)?).await
        }),
        "ProposeFunding" => unary(funding::propose),
        "PublishFunding" => unary(funding::publish),
        "CloseChannel" => unary(|call, request| async move { call.close_channel(request, RateFrom::Client).await }),
        "Resolve" => unary(resolve::resolve),
        "SignMessage" => unary(|call, request| async move { call.sign_message(request).await }),
        // Any other call with this role would spend past the token's budget. A probe cannot be claimed.
        name if role == OperatorRole::Spend && name != "Probe" => return None,
        _ => {
            let descriptor = descriptor.clone();
            Box::new(move |call, request, answers| pass(descriptor.clone(), role, call, request, answers).boxed())
        }
    })
}

async fn pass(
    method: MethodDescriptor,
    role: OperatorRole,
    call: Call,
    request: Bytes,
    answers: Answers,
) -> Result<(), Status> {
    // Also refuses what is not protobuf, which the replica would call an internal error.
    let mut request =
        DynamicMessage::decode(method.input(), request).map_err(|e| Status::invalid_argument(e.to_string()))?;
    let key = method.input().get_field_by_name("idempotency_key").filter(|_| role > OperatorRole::Read);
    if let Some(key) = key.filter(|key| !request.has_field(key)) {
        request.set_field(&key, Value::String(new_key()?));
    }
    answers.send_encoded(call.on_leader(method.name(), request.encode_to_vec().into()).await?).await;
    Ok(())
}

async fn watch_events(call: Call, request: v1::WatchEventsRequest, answers: Answers) -> Result<(), Status> {
    if request.topics.iter().any(|topic| !v1::EventTopic::try_from(*topic).is_ok_and(|_| *topic != 0)) {
        return Err(misuse("topics", "contains a topic that this gateway does not know"));
    }
    let (feed, replay) = (&call.gateway.feed, call.gateway.pace.bulk.of(&call.token));
    let mut events = feed.subscribe().await?;
    let newest = events.cursor();
    if request.after.is_some() || request.from_oldest {
        events = replay.run(feed.subscribe_at(request.after, request.from_oldest)).await?;
    }
    let mut events = Confirmed::new(&call.gateway, events);
    let mut told = None;
    loop {
        if told != Some(events.cursor()) {
            answers.send(&v1::WatchEventsResponse { cursor: events.cursor(), event: None }).await;
        }
        let entries = if events.is_before(newest) { replay.run(events.next()).await } else { events.next().await };
        let mut entries = call.visible(entries?).await?;
        entries.retain(|entry| request.topics.is_empty() || request.topics.contains(&entry.event.topic));
        for burst in bursts(&entries) {
            call.pay_for(burst).await;
            let checked = join_all(burst.iter().map(|entry| call.gateway.still_true(&entry.event)));
            let checked: Vec<_> = checked.await.into_iter().flatten().collect();
            for event in checked {
                let cursor = *told.insert(events.cursor().min(event.sequence));
                answers.send(&v1::WatchEventsResponse { cursor, event: Some(event) }).await;
            }
        }
    }
}

async fn check_ledger(call: Call, request: v1::CheckLedgerRequest) -> Result<v1::CheckLedgerResponse, Status> {
    match call.token.role == OperatorRole::Read && call.token.scope.is_none() {
        true => call.polled_ledger().await.map(Arc::unwrap_or_clone),
        false => ask!(call, check_ledger, request).await,
    }
}

/// Names the term, so that a repetition does not end the next one too.
async fn handover(call: Call, request: v1::HandoverRequest) -> Result<v1::HandoverResponse, Status> {
    let term = match request.term {
        Some(term) => term,
        None => call.info().await?.term,
    };
    ask!(call, handover, v1::HandoverRequest { term: Some(term), ..request }).await
}

async fn pay_invoice(call: Call, mut request: v1::PayInvoiceRequest) -> Result<v1::Payment, Status> {
    if request.idempotency_key.is_empty() {
        return Err(call.without_key(key::invoice_hash(&request)).await);
    }
    let call = call.with_key(&request.idempotency_key, Rail::Lightning)?;
    let msat = call.authorise_invoice(&mut request, None).await?;
    call.submit_payment(Spend::PayInvoice(request), msat).await
}

async fn pay_offer(call: Call, mut request: v1::PayOfferRequest) -> Result<v1::Payment, Status> {
    let call = call.with_key(&request.idempotency_key, Rail::Lightning)?;
    let msat = call.authorise_offer(&mut request).await?;
    call.submit_payment(Spend::PayOffer(request), msat).await
}

async fn send_keysend(call: Call, mut request: v1::SendKeysendRequest) -> Result<v1::Payment, Status> {
    if request.idempotency_key.is_empty() {
        return Err(call.without_key(keysend_hash(&request)).await);
    }
    let call = call.with_key(&request.idempotency_key, Rail::Lightning)?;
    let msat = call.authorise_keysend(&mut request).await?;
    call.submit_payment(Spend::SendKeysend(request), msat).await
}

async fn create_refund(call: Call, mut request: v1::CreateRefundRequest) -> Result<v1::CreateRefundResponse, Status> {
    let call = call.with_key(&request.idempotency_key, Rail::Lightning)?;
    let msat = call.authorise_refund(&mut request).await?;
    let payment = call.submit_payment(Spend::CreateRefund(request), msat).await?;
    Ok(v1::CreateRefundResponse { refund: payment.refund.clone(), payment: Some(payment) })
}

async fn send_coins(call: Call, request: v1::SendCoinsRequest) -> Result<v1::SendCoinsResponse, Status> {
    let call = call.with_key(&request.idempotency_key, Rail::Onchain)?;
    call.send_coins(request, RateFrom::Client).await
}

async fn list_payments(call: Call, request: v1::ListPaymentsRequest) -> Result<v1::ListPaymentsResponse, Status> {
    // A list of successes lacks pending payments too, so it denies nothing.
    if request.direction() != v1::PaymentDirection::Inbound && request.status() != v1::PaymentStatus::Succeeded {
        call.fence_payments().await?;
    }
    let page = call.payments_page(&request).await?;
    call.confirm_failures(&page.payments).await?;
    Ok(page)
}

async fn list_transactions(
    call: Call,
    request: v1::ListTransactionsRequest,
) -> Result<v1::ListTransactionsResponse, Status> {
    if request.page_token.is_empty() {
        call.fence_withdrawals().await?;
    }
    ask!(call, list_transactions, request).await
}

async fn list_withdrawals(
    call: Call,
    request: v1::ListWithdrawalsRequest,
) -> Result<v1::ListWithdrawalsResponse, Status> {
    if request.page_token.is_empty() {
        call.fence_withdrawals().await?;
    }
    ask!(call, list_withdrawals, request).await
}

async fn bump(call: Call, mut request: v1::BumpTransactionRequest) -> Result<v1::BumpTransactionResponse, Status> {
    call.must_be_unlimited("raise the fee of a transaction")?;
    call.scope_key(v1::OwnedKind::Transaction, &mut request.idempotency_key)?;
    let key = clients_key(&mut request.idempotency_key)?;
    call.sign_terms(terms::once(&key, terms::fee(request.fee_rate_sat_per_vb)), &mut request.order).await?;
    ask!(call, bump_transaction, request).await
}

async fn consolidate(
    call: Call,
    mut request: v1::ConsolidateCoinsRequest,
) -> Result<v1::ConsolidateCoinsResponse, Status> {
    call.must_be_unlimited("merge UTXOs")?;
    if let Some(terms) = terms::consolidation(&request) {
        call.sign_terms(terms, &mut request.order).await?;
    }
    if request.idempotency_key.is_empty() {
        request.idempotency_key = new_key()?;
    }
    ask!(call, consolidate_coins, request).await
}

async fn open_channel(call: Call, mut request: v1::OpenChannelRequest) -> Result<v1::Channel, Status> {
    call.authorise_channel(&mut request, RateFrom::Client).await?;
    ask!(call, open_channel, request).await
}

#[cfg(test)]
mod tests {
    use holdfast_proto::roles::CALLS;

    use super::*;

    #[test]
    fn every_call_is_served_except_those_for_gateways() {
        let served = methods();
        let is_missing = |name: &&str| served.iter().all(|method| method.descriptor.name() != *name);
        let mut missing: Vec<_> = CALLS.iter().map(|(name, _)| *name).filter(is_missing).collect();
        missing.sort_unstable();
        assert_eq!(
            missing,
            [
                "AnswerRollCall",
                "DemandReceipts",
                "Fence",
                "FilterOwned",
                "FindImported",
                "GetBlockHeaders",
                "HoldCursor",
                "ImportHistory",
                "ListRevokedTokens",
                "ListTokens",
                "ProveTransactions",
                "RegisterToken",
                "ReserveBudget",
                "RevealPreimage",
                "RevokeToken",
                "SettleBudget",
                "Submit"
            ]
        );
    }
}
