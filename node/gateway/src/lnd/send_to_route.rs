//! `SendToRouteV2`: sends one HTLC along the client's route.

use std::time::SystemTime;

use holdfast_client::v1::{self, FailureReason, PaymentStatus};
use holdfast_proto::{
    node::{count, duration},
    scid,
};
use tonic::{Code, Status};

use super::{
    attempts::failure,
    convert::{self, bytes, nanoseconds},
    errors::refuse,
    pay::{IN_FLIGHT, KEYSEND, WAIT, duplicate, records},
    payments::find,
    proto::{
        lnrpc::{self, htlc_attempt::HtlcStatus},
        routerrpc,
    },
    routes::must_begin_at,
};
use crate::{
    gateway::Call,
    submit::{Spend, no_outcome},
};

pub async fn send(call: Call, request: routerrpc::SendToRouteRequest) -> Result<lnrpc::HtlcAttempt, Status> {
    // A failed hash can always be tried again.
    let routerrpc::SendToRouteRequest { payment_hash, route, first_hop_custom_records, skip_temp_err: _ } = request;
    refuse(&[("first_hop_custom_records", !first_hop_custom_records.is_empty())])?;
    let us = hex::encode(call.gateway.node.node_id().await?);
    if let Err(status) = must_begin_at(&us, route.as_ref().map_or("", |route| &route.source_pub_key)) {
        call.ticket.refuse_field(status.message());
    }
    let attempt_time_ns = nanoseconds(Some(SystemTime::now().into()));
    let mut request = part(convert::hash("payment_hash", &payment_hash)?, route.clone().unwrap_or_default())?;
    let open = call.authorise_part(&mut request).await?.ok_or_else(|| Status::already_exists(IN_FLIGHT))?;
    let submit = || call.submit_part(Spend::SendToRoute(request.clone()), open.msat, open.of_token_msat);
    let mut answer = match submit().await {
        Err(status) if status.code() == Code::AlreadyExists => {
            let earlier = find(&call, request.payment_hash.clone(), v1::PaymentDirection::Outbound).await;
            return Err(duplicate(&call, &request.payment_hash, earlier)
                .await
                .unwrap_or(Status::already_exists(IN_FLIGHT)));
        }
        answer => answer?,
    };
    loop {
        let payment = answer.payment.ok_or_else(no_outcome)?;
        let (status, failure, preimage, ended) = match (answer.failed_part, payment.status()) {
            // After a failed attempt, clients would try the next route.
            (Some(part), _) if part.failure_reason() == FailureReason::Refused => {
                let why = "this part was refused: send all parts through one gateway, and see the leader's log";
                return Err(Status::permission_denied(if payment.advice.is_empty() { why } else { &payment.advice }));
            }
            (Some(part), _) => (HtlcStatus::Failed, Some(failure(&part)), vec![], part.end_time),
            (None, PaymentStatus::Succeeded) => {
                (HtlcStatus::Succeeded, None, bytes(&payment.preimage), payment.update_time)
            }
            (None, PaymentStatus::Pending) => {
                // The part has begun, so no error may read as a refusal.
                let lost = |it: Status| Status::unavailable(format!("{}; the part goes on: track it", it.message()));
                answer = submit().await.map_err(lost)?;
                continue;
            }
            (None, _) => return Err(no_outcome()),
        };
        let (status, resolve_time_ns) = (status.into(), nanoseconds(ended));
        let route = route.map(|route| lnrpc::Route { first_hop_amount_msat: route.total_amt_msat, ..route });
        return Ok(lnrpc::HtlcAttempt {
            attempt_id: 0,
            status,
            route,
            attempt_time_ns,
            resolve_time_ns,
            failure,
            preimage,
        });
    }
}

/// The older `SendToRoute`, which has no REST route. Clients take an answer without `failure` for a success.
pub async fn send_v1(
    call: Call,
    request: routerrpc::SendToRouteRequest,
) -> Result<routerrpc::SendToRouteResponse, Status> {
    let lnrpc::HtlcAttempt { preimage, failure, .. } = send(call, request).await?;
    Ok(routerrpc::SendToRouteResponse { preimage, failure })
}

/// LND's hops say what each node sends on, and ours what it gets. Like LND, this ignores fees and amounts in satoshi.
fn part(payment_hash: String, route: lnrpc::Route) -> Result<v1::SendToRouteRequest, Status> {
    let wrong = |why: &str| Err(Status::invalid_argument(why));
    let Some((last, others)) = route.hops.split_last() else { return wrong("unable to send, no routes provided") };
    let has_records =
        |hop: &lnrpc::Hop| !hop.custom_records.is_empty() || !hop.metadata.is_empty() || hop.mpp_record.is_some();
    let is_blinded =
        |hop: &lnrpc::Hop| !hop.encrypted_data.is_empty() || !hop.blinding_point.is_empty() || hop.total_amt_msat != 0;
    refuse(&[
        ("custom_channel_data", !route.custom_channel_data.is_empty()),
        ("amp_record", route.hops.iter().any(|hop| hop.amp_record.is_some())),
        ("blinded hops", route.hops.iter().any(is_blinded)),
        ("records for any hop but the last", others.iter().any(has_records)),
    ])?;
    let sent = others.iter().map(|hop| (hop.amt_to_forward_msat, hop.expiry));
    let htlcs: Vec<_> = [(route.total_amt_msat, route.total_time_lock)].into_iter().chain(sent).collect();
    if htlcs.last().is_some_and(|(msat, expiry)| *msat != last.amt_to_forward_msat || *expiry < last.expiry) {
        return wrong("the last hop's amt_to_forward_msat and expiry must be those that it gets");
    }
    if route.hops.iter().any(|hop| hop.pub_key.is_empty()) {
        return wrong("each hop needs its pub_key");
    }
    let hops = route.hops.iter().zip(htlcs).map(|(hop, (amount_msat, expiry))| v1::ExactHop {
        node_id: hop.pub_key.clone(),
        short_channel_id: scid::format(hop.chan_id),
        amount_msat,
        expiry_height: count(expiry),
        capacity_sat: None,
    });
    let (mpp, mut custom_records) = (last.mpp_record.clone().unwrap_or_default(), last.custom_records.clone());
    Ok(v1::SendToRouteRequest {
        payment_hash,
        route: Some(v1::ExactRoute { hops: hops.collect() }),
        payment_secret: hex::encode(mpp.payment_addr),
        total_msat: mpp.total_amt_msat,
        preimage: hex::encode(custom_records.remove(&KEYSEND).unwrap_or_default()),
        custom_records: records(custom_records),
        metadata: hex::encode(&last.metadata),
        wait: Some(duration(WAIT)),
        ..Default::default()
    })
}
