//! The HTLCs of an outbound payment, and why they have failed.

use holdfast_client::v1::{self, FailureReason, PaymentStatus};

use super::{
    bolt11,
    convert::{bytes, chan_id, nanoseconds, unsigned},
    proto::lnrpc::{self, failure::FailureCode, htlc_attempt::HtlcStatus},
};

/// The node records a route only when its HTLC has gone, which is after the payment has succeeded. Until then, one
/// attempt with a single hop has the sums: clients compute the fee from the attempts, and fail without any.
pub fn attempts(payment: &v1::Payment, payee: Option<&str>) -> Vec<lnrpc::HtlcAttempt> {
    let mpp_record = bolt11::payment_addr(&payment.invoice)
        .map(|payment_addr| lnrpc::MppRecord { payment_addr, total_amt_msat: payment.amount_msat.unwrap_or(0) });
    let is_over = payment.status() == PaymentStatus::Succeeded;
    let mut parts: Vec<_> = payment.parts.iter().filter(|part| part.succeeded && is_over).cloned().collect();
    if payment.status() != PaymentStatus::Failed
        && parts.iter().map(|part| part.amount_msat).sum::<i64>() < payment.amount_msat.unwrap_or(0)
    {
        let of_invoice = || bolt11::payee(&payment.invoice);
        let node_id = payee.map(String::from).or_else(of_invoice).unwrap_or_else(|| "0".repeat(66));
        let (amount_msat, fee_msat) = (payment.amount_msat.unwrap_or(0), payment.fee_msat.unwrap_or(0));
        let hops = vec![v1::PaymentHop { node_id, fee_msat, ..Default::default() }];
        parts =
            vec![v1::PaymentPart { hops, amount_msat, fee_msat, end_time: payment.update_time, ..Default::default() }];
    }
    let failed = payment.parts.iter().filter(|part| !part.succeeded).map(|part| (HtlcStatus::Failed, part.clone()));
    let status = if is_over { HtlcStatus::Succeeded } else { HtlcStatus::InFlight };
    let attempt = |(attempt_id, (status, part)): (u64, (HtlcStatus, v1::PaymentPart))| lnrpc::HtlcAttempt {
        attempt_id,
        status: status.into(),
        attempt_time_ns: nanoseconds(payment.create_time),
        resolve_time_ns: if status == HtlcStatus::InFlight { 0 } else { nanoseconds(part.end_time) },
        failure: (status == HtlcStatus::Failed).then(|| failure(&part)),
        preimage: if status == HtlcStatus::Succeeded { bytes(&payment.preimage) } else { vec![] },
        route: Some(route(part, mpp_record.clone())),
    };
    (0..).zip(failed.chain(parts.into_iter().map(|part| (status, part)))).map(attempt).collect()
}

/// The source 0 is our node. Only the leader that has sent an HTLC can read its code, and a later one knows less.
pub fn failure(part: &v1::PaymentPart) -> lnrpc::Failure {
    let reporter = part.hops.iter().position(|hop| hop.node_id == part.failed_node_id);
    let channel = part.hops.iter().position(|hop| hop.short_channel_id == part.failed_short_channel_id);
    let (code, source) = match (reporter, part.failure_reason(), channel) {
        (Some(hop), ..) => {
            let code = FailureCode::from_str_name(&part.failure_name.to_ascii_uppercase());
            (code.unwrap_or(FailureCode::UnknownFailure), hop + 1)
        }
        (_, FailureReason::Rejected, _) => (FailureCode::IncorrectOrUnknownPaymentDetails, part.hops.len()),
        (_, FailureReason::Refused, _) => (FailureCode::InternalFailure, 0),
        (_, FailureReason::NotSent, _) | (.., Some(0)) => (FailureCode::TemporaryChannelFailure, 0),
        (.., Some(hop)) => (FailureCode::UnknownFailure, hop),
        (.., None) => (FailureCode::UnreadableFailure, 0),
    };
    lnrpc::Failure { code: code.into(), failure_source_index: unsigned(source) }
}

fn route(part: v1::PaymentPart, mpp_record: Option<lnrpc::MppRecord>) -> lnrpc::Route {
    let total_amt_msat = part.amount_msat.saturating_add(part.fee_msat);
    let mut left_msat = total_amt_msat;
    let hop = |hop: v1::PaymentHop| {
        left_msat = left_msat.saturating_sub(hop.fee_msat);
        lnrpc::Hop {
            chan_id: chan_id(&hop.short_channel_id),
            amt_to_forward: left_msat / 1000,
            amt_to_forward_msat: left_msat,
            fee: hop.fee_msat / 1000,
            fee_msat: hop.fee_msat,
            pub_key: hop.node_id,
            tlv_payload: true,
            ..Default::default()
        }
    };
    let mut hops: Vec<_> = part.hops.into_iter().map(hop).collect();
    if let Some(last) = hops.last_mut() {
        last.mpp_record = mpp_record;
    }
    lnrpc::Route {
        hops,
        total_amt: total_amt_msat / 1000,
        total_amt_msat,
        first_hop_amount_msat: total_amt_msat,
        total_fees: part.fee_msat / 1000,
        total_fees_msat: part.fee_msat,
        ..Default::default()
    }
}
