//! Finds, builds and prices routes. Sends nothing.

use holdfast_client::v1;
use holdfast_proto::node::count;
use tonic::Status;

use super::{
    convert::{self, chan_id, hint, unsigned},
    errors::refuse,
    pay::first_channels,
    proto::{
        lnrpc::{self, PaymentFailureReason, fee_limit::Limit},
        routerrpc,
    },
};
use crate::{gateway::Call, leader::ask};

/// Clients compare this text, and the beginning of the next.
const NO_PATH: &str = "unable to find a path to destination";
const NO_CHANNEL: &str = "no matching outgoing channel available for nodes of the route";
const DEFAULT_FINAL_CLTV_DELTA: i32 = 80;
const MAX_CLTV_DELTA: u32 = 2016;
/// A higher fee limit means none.
const BITCOIN_MSAT: i64 = 100_000_000_000;

pub async fn query(call: Call, request: lnrpc::QueryRoutesRequest) -> Result<lnrpc::QueryRoutesResponse, Status> {
    let us = hex::encode(call.gateway.node.node_id().await?);
    must_begin_at(&us, &request.source_pub_key)?;
    refuse(&[
        ("ignored_edges", !request.ignored_edges.is_empty()),
        ("blinded_payment_paths", !request.blinded_payment_paths.is_empty()),
    ])?;
    let amount_msat = convert::msat(request.amt, request.amt_msat)?.unwrap_or(0);
    let max_fee_msat = match request.fee_limit.and_then(|it| it.limit) {
        Some(Limit::Fixed(sat)) => sat.saturating_mul(1000),
        Some(Limit::FixedMsat(msat)) => msat,
        Some(Limit::Percent(percent)) => amount_msat.saturating_mul(percent) / 100,
        None if amount_msat <= 1_000_000 => amount_msat,
        None => amount_msat / 20,
    };
    // LND had the single channel until 0.20.
    let first: Vec<_> = request.outgoing_chan_ids.into_iter().chain(given(request.outgoing_chan_id)).collect();
    let pair =
        |it: lnrpc::NodePair| v1::NodePair { from_node_id: hex::encode(it.from), to_node_id: hex::encode(it.to) };
    let asked = v1::PlanRouteRequest {
        node_id: request.pub_key,
        amount_msat,
        max_fee_msat: Some(max_fee_msat.min(BITCOIN_MSAT)),
        final_cltv_delta: given(request.final_cltv_delta).unwrap_or(DEFAULT_FINAL_CLTV_DELTA),
        route: Some(v1::RouteLimits {
            first_channel_ids: first_channels(&call, &first).await?,
            last_node_id: hex::encode(request.last_hop_pubkey),
            max_parts: None,
            max_cltv_delta: given(request.cltv_limit).map(|blocks| count(blocks.min(MAX_CLTV_DELTA))),
        }),
        route_hints: request.route_hints.into_iter().map(hint).collect(),
        ignored_node_ids: request.ignored_nodes.into_iter().map(hex::encode).collect(),
        ignored_pairs: request.ignored_pairs.into_iter().map(pair).collect(),
        ignore_history: !request.use_mission_control,
        through_node_ids: Vec::new(),
    };
    let planned = ask!(call, plan_route, asked).await?;
    let mut route = route(us, &planned.route.ok_or_else(|| Status::unknown(NO_PATH))?.hops);
    if let Some(last) = route.hops.last_mut() {
        last.custom_records = request.dest_custom_records;
    }
    Ok(lnrpc::QueryRoutesResponse { routes: vec![route], success_prob: planned.probability })
}

pub async fn build(call: Call, request: routerrpc::BuildRouteRequest) -> Result<routerrpc::BuildRouteResponse, Status> {
    let us = hex::encode(call.gateway.node.node_id().await?);
    must_begin_at(&us, &hex::encode(&request.source_pub_key))?;
    refuse(&[("first_hop_custom_records", !request.first_hop_custom_records.is_empty())])?;
    if request.hop_pubkeys.is_empty() {
        return Err(Status::invalid_argument("no hops specified"));
    }
    let first_channel_ids = first_channels(&call, given(request.outgoing_chan_id).as_slice()).await?;
    let asked = v1::PlanRouteRequest {
        amount_msat: request.amt_msat,
        final_cltv_delta: given(request.final_cltv_delta).unwrap_or(DEFAULT_FINAL_CLTV_DELTA),
        route: Some(v1::RouteLimits { first_channel_ids, ..Default::default() }),
        through_node_ids: request.hop_pubkeys.into_iter().map(hex::encode).collect(),
        ..Default::default()
    };
    let v1::PlanRouteResponse { route: planned, explanation, .. } = ask!(call, plan_route, asked).await?;
    let mut route = route(us, &planned.ok_or_else(|| Status::unknown(format!("{NO_CHANNEL}: {explanation}")))?.hops);
    if let Some((last, payment_addr)) = route.hops.last_mut().zip(given(request.payment_addr)) {
        convert::hash("payment_addr", &payment_addr)?;
        last.mpp_record = Some(lnrpc::MppRecord { payment_addr, total_amt_msat: last.amt_to_forward_msat });
    }
    Ok(routerrpc::BuildRouteResponse { route: Some(route) })
}

/// LND probes for an invoice. Here, a `read` macaroon must tie up no money.
pub async fn estimate(call: Call, request: routerrpc::RouteFeeRequest) -> Result<routerrpc::RouteFeeResponse, Status> {
    refuse(&[("outgoing_chan_ids", !request.outgoing_chan_ids.is_empty())])?;
    let has_invoice = !request.payment_request.is_empty();
    if has_invoice != request.dest.is_empty() {
        return Err(Status::invalid_argument("give either dest or payment_request"));
    }
    let asked = v1::FindRouteRequest {
        node_id: hex::encode(request.dest),
        amount_msat: if has_invoice { 0 } else { request.amt_sat.saturating_mul(1000) },
        invoice: request.payment_request,
        ..Default::default()
    };
    let found = ask!(call, find_route, asked).await?;
    let failure = match found.obstacle() {
        _ if found.found => {
            let time_lock_delay = i64::from(call.info().await?.block_height) + i64::from(found.cltv_delta);
            let routing_fee_msat = found.fee_msat;
            return Ok(routerrpc::RouteFeeResponse { routing_fee_msat, time_lock_delay, ..Default::default() });
        }
        _ if !has_invoice => return Err(Status::unknown(NO_PATH)),
        v1::Obstacle::Balance | v1::Obstacle::NoChannel => PaymentFailureReason::FailureReasonInsufficientBalance,
        _ => PaymentFailureReason::FailureReasonNoRoute,
    };
    Ok(routerrpc::RouteFeeResponse { failure_reason: failure.into(), ..Default::default() })
}

pub async fn reset(
    call: Call,
    _: routerrpc::ResetMissionControlRequest,
) -> Result<routerrpc::ResetMissionControlResponse, Status> {
    ask!(call.quickly(), reset_routing, v1::ResetRoutingRequest {}).await?;
    Ok(routerrpc::ResetMissionControlResponse {})
}

/// Refuses a route whose `source` is another node. An empty one means our own.
pub fn must_begin_at(us: &str, source: &str) -> Result<(), Status> {
    refuse(&[("another node as source_pub_key", !source.is_empty() && !source.eq_ignore_ascii_case(us))])
}

fn route(source_pub_key: String, hops: &[v1::ExactHop]) -> lnrpc::Route {
    let Some((first, last)) = hops.first().zip(hops.last()) else { return lnrpc::Route::default() };
    let hop = |(hop, next): (&v1::ExactHop, &v1::ExactHop)| {
        let fee_msat = hop.amount_msat.saturating_sub(next.amount_msat);
        lnrpc::Hop {
            chan_id: chan_id(&hop.short_channel_id),
            chan_capacity: hop.capacity_sat.unwrap_or(hop.amount_msat / 1000),
            amt_to_forward: next.amount_msat / 1000,
            amt_to_forward_msat: next.amount_msat,
            fee: fee_msat / 1000,
            fee_msat,
            expiry: unsigned(next.expiry_height),
            pub_key: hop.node_id.clone(),
            tlv_payload: true,
            ..Default::default()
        }
    };
    let total_fees_msat = first.amount_msat.saturating_sub(last.amount_msat);
    lnrpc::Route {
        hops: hops.iter().zip(hops.iter().skip(1).chain([last])).map(hop).collect(),
        total_time_lock: unsigned(first.expiry_height),
        total_amt: first.amount_msat / 1000,
        total_amt_msat: first.amount_msat,
        total_fees: total_fees_msat / 1000,
        total_fees_msat,
        source_pub_key,
        ..Default::default()
    }
}

fn given<T: Default + PartialEq>(field: T) -> Option<T> {
    (field != T::default()).then_some(field)
}
