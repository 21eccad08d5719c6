//! Opens and closes channels.

use std::time::Duration;

use holdfast_client::{
    Error,
    v1::{self, ChannelState, CloseKind},
};
use holdfast_proto::node::count;
use tokio::time::sleep;
use tonic::Status;

use super::{
    channels::{is_open, is_waiting, pending_update},
    convert::{self, channel_point, channel_point_text, fee_rate, txid_bytes},
    errors::refuse,
    fundings,
    proto::lnrpc::{
        self, CommitmentType, close_status_update::Update as Closing, funding_shim::Shim,
        open_status_update::Update as Opening,
    },
};
use crate::{
    gateway::{Call, POLL},
    leader::ask,
    methods::Answers,
    spending::RateFrom,
};

/// While peers negotiate.
pub const SOON: Duration = Duration::from_millis(250);

pub async fn open_sync(call: Call, request: lnrpc::OpenChannelRequest) -> Result<lnrpc::ChannelPoint, Status> {
    Ok(channel_point(&fund(&call, request).await?.funding_outpoint))
}

pub async fn open(call: Call, mut request: lnrpc::OpenChannelRequest, answers: Answers) -> Result<(), Status> {
    let (pending_chan_id, mut channel) = match request.funding_shim.take().and_then(|shim| shim.shim) {
        Some(Shim::PsbtShim(shim)) => {
            (shim.pending_chan_id.clone(), fundings::with_psbt(&call, request, shim, &answers).await?)
        }
        other => {
            refuse(&[("chan_point_shim", other.is_some())])?;
            let channel = fund(&call, request).await?;
            (convert::bytes(&channel.channel_id), channel)
        }
    };
    let funding = channel.funding_outpoint.clone();
    let status = |update| lnrpc::OpenStatusUpdate { pending_chan_id: pending_chan_id.clone(), update: Some(update) };
    answers.send(&status(Opening::ChanPending(pending_update(&funding)))).await;
    while channel.state() == ChannelState::Pending {
        channel = later(&call, channel, POLL).await?;
    }
    if channel.state() == ChannelState::Closed || !is_open(&channel) {
        return Err(Status::aborted(format!("the channel has closed before it was ready: {}", channel.close_reason)));
    }
    answers
        .send(&status(Opening::ChanOpen(lnrpc::ChannelOpenUpdate { channel_point: Some(channel_point(&funding)) })))
        .await;
    Ok(())
}

/// Returns once the channel has its funding transaction.
async fn fund(call: &Call, request: lnrpc::OpenChannelRequest) -> Result<v1::Channel, Status> {
    let lnrpc::OpenChannelRequest { sat_per_vbyte, sat_per_byte, target_conf, .. } = request;
    let (mut request, fees) = parse(request)?;
    request.fee_rate_sat_per_vb = fee_rate(call, sat_per_vbyte, sat_per_byte, target_conf).await?;
    call.authorise_channel(&mut request, RateFrom::of_target(target_conf)).await?;
    let channel = loop {
        let channel = match ask!(call, open_channel, request.clone()).await {
            Ok(channel) => channel,
            Err(status) => return Err(in_lnds_words(call, &request, status).await),
        };
        match (channel.funding_outpoint.is_empty(), channel.state()) {
            (false, _) => break channel,
            (true, ChannelState::Closed) => return Err(Status::aborted(channel.close_reason)),
            (true, _) => sleep(POLL).await,
        }
    };
    set_fees(call, &channel, fees).await?;
    Ok(channel)
}

/// Clients recognise these two refusals by their texts.
async fn in_lnds_words(call: &Call, request: &v1::OpenChannelRequest, status: Status) -> Status {
    let Error::Misuse { field, why, .. } = Error::from(status.clone()) else { return status };
    let is_short =
        |it: v1::GetBalanceResponse| it.onchain_spendable_sat - it.onchain_reserve_sat <= request.capacity_sat;
    match field.as_str() {
        "address" => Status::invalid_argument(format!("peer {} is not online", request.node_id)),
        "capacity_sat" if ask!(call, get_balance, v1::GetBalanceRequest {}).await.is_ok_and(is_short) => {
            Status::invalid_argument(format!(
                "not enough witness outputs to create funding transaction: the channel {why}"
            ))
        }
        _ => status,
    }
}

/// The channel without its transaction's fee rate, and its fees for forwarding.
pub fn parse(
    request: lnrpc::OpenChannelRequest,
) -> Result<(v1::OpenChannelRequest, v1::SetChannelPolicyRequest), Status> {
    let lnrpc::OpenChannelRequest {
        node_pubkey,
        node_pubkey_string,
        local_funding_amount,
        push_sat,
        private,
        sat_per_vbyte: _,
        sat_per_byte: _,
        target_conf: _,
        min_htlc_msat,
        remote_max_htlcs,
        remote_max_value_in_flight_msat,
        commitment_type,
        base_fee,
        use_base_fee,
        fee_rate: fee_ppm,
        use_fee_rate,
        remote_csv_delay,
        max_local_csv,
        min_confs,
        close_address,
        funding_shim,
        zero_conf,
        scid_alias,
        remote_chan_reserve_sat,
        fund_max,
        outpoints,
        spend_unconfirmed: _,
        memo: _,
    } = request;
    // The node takes the limit in whole percent of the capacity.
    let percent_msat = local_funding_amount.unsigned_abs().saturating_mul(10).max(1);
    refuse(&[
        ("remote_csv_delay", remote_csv_delay != 0),
        ("max_local_csv", max_local_csv != 0),
        ("min_confs above 1", min_confs > 1),
        ("close_address", !close_address.is_empty()),
        ("funding_shim without a stream", funding_shim.is_some()),
        ("zero_conf", zero_conf),
        // Private channels always have an alias.
        ("scid_alias with a public channel", scid_alias && !private),
        ("remote_chan_reserve_sat", remote_chan_reserve_sat != 0),
        ("fund_max", fund_max),
        ("outpoints", !outpoints.is_empty()),
        (
            "this commitment_type",
            ![CommitmentType::UnknownCommitmentType, CommitmentType::Anchors].map(i32::from).contains(&commitment_type),
        ),
        (
            "a remote_max_value_in_flight_msat that is not a whole percentage",
            !remote_max_value_in_flight_msat.is_multiple_of(percent_msat),
        ),
        ("a fee_rate above 1000000", use_fee_rate && fee_ppm > 1_000_000),
        ("a base_fee above 2147483647", use_base_fee && i32::try_from(base_fee).is_err()),
    ])?;
    let request = v1::OpenChannelRequest {
        node_id: if node_pubkey.is_empty() { node_pubkey_string } else { hex::encode(node_pubkey) },
        capacity_sat: local_funding_amount,
        push_msat: convert::msat(push_sat, 0)?.unwrap_or(0),
        announce: !private,
        min_htlc_msat: (min_htlc_msat != 0).then_some(min_htlc_msat),
        max_htlcs: (remote_max_htlcs != 0).then(|| count(remote_max_htlcs)),
        max_in_flight_percent: (remote_max_value_in_flight_msat != 0)
            .then(|| count(remote_max_value_in_flight_msat / percent_msat)),
        ..Default::default()
    };
    let (base_fee_msat, fee_ppm) = (use_base_fee.then(|| count(base_fee)), use_fee_rate.then(|| count(fee_ppm)));
    Ok((request, v1::SetChannelPolicyRequest { base_fee_msat, fee_ppm, ..Default::default() }))
}

pub async fn set_fees(call: &Call, channel: &v1::Channel, fees: v1::SetChannelPolicyRequest) -> Result<(), Status> {
    if fees.base_fee_msat.or(fees.fee_ppm).is_some() {
        let policy = v1::SetChannelPolicyRequest { channel_id: channel.channel_id.clone(), ..fees };
        let unset = |status: Status| {
            format!("channel {} is funded, but its fees are not set: {}", channel.funding_outpoint, status.message())
        };
        ask!(call, set_channel_policy, policy).await.map_err(|status| Status::unknown(unset(status)))?;
    }
    Ok(())
}

pub async fn close(call: Call, request: lnrpc::CloseChannelRequest, answers: Answers) -> Result<(), Status> {
    let lnrpc::CloseChannelRequest {
        channel_point,
        force,
        target_conf,
        sat_per_byte,
        sat_per_vbyte,
        delivery_address,
        max_fee_per_vbyte,
        no_wait,
    } = request;
    refuse(&[("max_fee_per_vbyte", max_fee_per_vbyte != 0)])?;
    let funding = channel_point_text(channel_point.as_ref())?;
    let found = call.channels(false).await?.into_iter().find(|channel| channel.funding_outpoint == funding);
    let request = v1::CloseChannelRequest {
        channel_id: found.ok_or_else(|| Status::not_found("channel not found"))?.channel_id,
        force,
        address: delivery_address,
        order: vec![],
        fee_rate_sat_per_vb: fee_rate(&call, sat_per_vbyte, sat_per_byte, target_conf).await?,
    };
    let mut channel = call.close_channel(request, RateFrom::of_target(target_conf)).await?;
    let status = |update| lnrpc::CloseStatusUpdate { update: Some(update) };
    if no_wait {
        answers
            .send(&status(Closing::CloseInstant(lnrpc::InstantUpdate {
                num_pending_htlcs: channel.pending_htlc_count,
            })))
            .await;
    }
    let has_no_transaction = |channel: &v1::Channel| channel.close_kind() == CloseKind::Unfunded;
    while channel.closing_txid.is_empty() && !has_no_transaction(&channel) {
        channel = later(&call, channel, SOON).await?;
    }
    let pending =
        lnrpc::PendingUpdate { txid: txid_bytes(&channel.closing_txid), local_close_tx: force, ..Default::default() };
    answers.send(&status(Closing::ClosePending(pending))).await;
    while channel.state() != ChannelState::Closed || is_waiting(&channel) {
        channel = later(&call, channel, POLL).await?;
    }
    let closed = lnrpc::ChannelCloseUpdate { closing_txid: txid_bytes(&channel.closing_txid), success: true };
    answers.send(&status(Closing::ChanClose(closed))).await;
    Ok(())
}

pub async fn pause(call: &Call, time: Duration) -> Result<(), Status> {
    let waited = call.gateway.stopping.run_until_cancelled(sleep(time)).await;
    waited.ok_or_else(|| Status::unavailable("this gateway is shutting down; the node goes on with the channel"))
}

async fn later(call: &Call, channel: v1::Channel, time: Duration) -> Result<v1::Channel, Status> {
    pause(call, time).await?;
    ask!(call, get_channel, v1::GetChannelRequest { channel_id: channel.channel_id, ..Default::default() }).await
}
