//! `SendPaymentSync`, which LND had until 0.20, as a form of `SendPaymentV2`.

use holdfast_proto::node::{count, signed};
use tonic::Status;

use super::{
    convert::{self, bytes},
    invoices, pay,
    proto::{
        lnrpc::{
            self, PaymentFailureReason as Reason, fee_limit::Limit, htlc_attempt::HtlcStatus, payment::PaymentStatus,
        },
        routerrpc,
    },
};
use crate::{gateway::Call, methods::Answers};

/// Without a limit, LND lets a payment up to this amount cost as much again, and a larger one 5 %.
const SMALL_MSAT: i64 = 1_000_000;

/// Only a failed payment has a `payment_error`, because clients refund after one.
pub async fn send(call: Call, request: lnrpc::SendRequest) -> Result<lnrpc::SendResponse, Status> {
    let request = modern(request)?;
    let ended: lnrpc::Payment = Answers::last(|answers| pay::send(call, request, answers)).await?;
    let payment_hash = bytes(&ended.payment_hash);
    let error = match (ended.status(), ended.failure_reason()) {
        (PaymentStatus::Succeeded, _) => {
            let (payment_preimage, payment_route) = (bytes(&ended.payment_preimage), Some(route(ended)));
            return Ok(lnrpc::SendResponse { payment_hash, payment_preimage, payment_route, ..Default::default() });
        }
        (PaymentStatus::Failed, Reason::FailureReasonTimeout) => "timeout",
        (PaymentStatus::Failed, Reason::FailureReasonNoRoute) => "no_route",
        (PaymentStatus::Failed, Reason::FailureReasonIncorrectPaymentDetails) => "incorrect_payment_details",
        (PaymentStatus::Failed, Reason::FailureReasonInsufficientBalance) => "insufficient_balance",
        (PaymentStatus::Failed, _) => "error",
        _ => return Err(Status::unavailable("the payment goes on: track it")),
    };
    Ok(lnrpc::SendResponse { payment_hash, payment_error: error.into(), ..Default::default() })
}

fn modern(request: lnrpc::SendRequest) -> Result<routerrpc::SendPaymentRequest, Status> {
    let lnrpc::SendRequest {
        dest,
        dest_string,
        amt,
        amt_msat,
        payment_hash,
        payment_hash_string,
        payment_request,
        final_cltv_delta,
        fee_limit,
        outgoing_chan_id,
        cltv_limit,
        dest_custom_records,
        last_hop_pubkey,
        allow_self_payment,
        dest_features,
        payment_addr,
    } = request;
    let or_hex = |field: &str, given: Vec<u8>, text: String| match given.is_empty() {
        true => hex::decode(text).map_err(|_| Status::invalid_argument(format!("{field} must be hex"))),
        false => Ok(given),
    };
    let invoiced_msat =
        invoices::parse(&payment_request).ok().and_then(|(_, it)| it.amount_milli_satoshis()).map(signed);
    let given_msat = convert::msat(amt, amt_msat)?;
    let amount_msat = invoiced_msat.or(given_msat).unwrap_or(0);
    let fee_limit_msat = match fee_limit.and_then(|it| it.limit) {
        Some(Limit::Fixed(sat)) => sat.saturating_mul(1000),
        Some(Limit::FixedMsat(msat)) => msat,
        Some(Limit::Percent(percent)) => amount_msat.saturating_mul(percent) / 100,
        None if amount_msat <= SMALL_MSAT => amount_msat,
        None => amount_msat / 20,
    };
    Ok(routerrpc::SendPaymentRequest {
        dest: or_hex("dest_string", dest, dest_string)?,
        payment_hash: or_hex("payment_hash_string", payment_hash, payment_hash_string)?,
        // Its clients may repeat the invoice's amount, even in whole satoshis.
        amt_msat: given_msat.filter(|msat| invoiced_msat.map(|it| it / 1000) != Some(msat / 1000)).unwrap_or(0),
        cltv_limit: count(cltv_limit),
        no_inflight_updates: true,
        payment_request,
        final_cltv_delta,
        fee_limit_msat,
        outgoing_chan_id,
        dest_custom_records,
        last_hop_pubkey,
        allow_self_payment,
        dest_features,
        payment_addr,
        ..Default::default()
    })
}

/// The hops of one part, with the sums of all: clients book the fee from it.
fn route(paid: lnrpc::Payment) -> lnrpc::Route {
    let total_amt_msat = paid.value_msat.saturating_add(paid.fee_msat);
    let part = paid.htlcs.into_iter().find(|attempt| attempt.status() == HtlcStatus::Succeeded);
    lnrpc::Route {
        total_amt: total_amt_msat / 1000,
        total_amt_msat,
        total_fees: paid.fee_sat,
        total_fees_msat: paid.fee_msat,
        ..part.and_then(|part| part.route).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_the_fee_limit_counts() {
        for (amt, limit, msat) in [
            (1000, None, 1_000_000),
            (2000, None, 100_000),
            (2000, Some(Limit::Fixed(0)), 0),
            (2000, Some(Limit::Fixed(3)), 3000),
            (2000, Some(Limit::FixedMsat(3)), 3),
            (2000, Some(Limit::Percent(3)), 60_000),
        ] {
            let request = lnrpc::SendRequest { amt, fee_limit: Some(lnrpc::FeeLimit { limit }), ..Default::default() };
            let request = modern(request).unwrap();
            assert_eq!((request.amt_msat, request.fee_limit_msat), (amt * 1000, msat));
        }
    }
}
