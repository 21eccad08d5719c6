//! Sets what the node's channels charge, and offer to forward.

use holdfast_client::v1;
use holdfast_proto::node::{count, signed};
use tonic::{Code, Status};

use super::{
    channels::is_open,
    convert::{channel_point_text, outpoint},
    errors::refuse,
    proto::{
        lnrpc::{self, UpdateFailure, policy_update_request::Scope},
        routerrpc::{self, ChanStatusAction},
    },
};
use crate::{gateway::Call, leader::ask};

pub async fn set(call: Call, request: lnrpc::PolicyUpdateRequest) -> Result<lnrpc::PolicyUpdateResponse, Status> {
    let fees = fees(&request)?;
    let lnrpc::PolicyUpdateRequest { scope, max_htlc_msat, min_htlc_msat_specified, min_htlc_msat, .. } = request;
    let only = match &scope {
        Some(Scope::Global(true)) => None,
        Some(Scope::ChanPoint(point)) => Some(channel_point_text(Some(point))?),
        _ => return Err(Status::invalid_argument("give global or a chan_point")),
    };
    let mut channels = call.channels(false).await?;
    channels.retain(|channel| only.as_ref().map_or(is_open(channel), |only| *only == channel.funding_outpoint));
    let failure = |point: &str, reason: UpdateFailure, why: &str| lnrpc::FailedUpdate {
        outpoint: Some(outpoint(point)),
        reason: reason.into(),
        update_error: why.into(),
    };
    let unknown = only.filter(|_| channels.is_empty());
    let mut failed_updates = Vec::from_iter(unknown.map(|point| failure(&point, UpdateFailure::NotFound, "not found")));
    for channel in channels {
        let now = own(&channel);
        let limits = v1::RestrictChannelRequest {
            channel_id: channel.channel_id.clone(),
            min_forward_msat: Some(signed(min_htlc_msat))
                .filter(|msat| min_htlc_msat_specified && *msat != now.min_htlc_msat),
            max_forward_msat: Some(signed(max_htlc_msat)).filter(|msat| ![0, now.max_htlc_msat].contains(msat)),
            disabled: None,
        };
        let fees = v1::SetChannelPolicyRequest { channel_id: channel.channel_id, ..fees.clone() };
        let Err(status) = change(&call.quickly(), limits, fees).await else { continue };
        let reason = match status.code() {
            Code::InvalidArgument => UpdateFailure::InvalidParameter,
            Code::NotFound => UpdateFailure::NotFound,
            _ => return Err(status),
        };
        failed_updates.push(failure(&channel.funding_outpoint, reason, status.message()));
    }
    Ok(lnrpc::PolicyUpdateResponse { failed_updates })
}

/// Returns the values to set on each channel. Without `partial_update`, a request sets all three, even to zero.
fn fees(request: &lnrpc::PolicyUpdateRequest) -> Result<v1::SetChannelPolicyRequest, Status> {
    let &lnrpc::PolicyUpdateRequest {
        base_fee_msat,
        fee_rate,
        fee_rate_ppm,
        time_lock_delta,
        inbound_fee,
        partial_update,
        create_missing_edge: _,
        // The caller obeys these.
        scope: _,
        max_htlc_msat: _,
        min_htlc_msat: _,
        min_htlc_msat_specified: _,
    } = request;
    let all = lnrpc::PartialPolicyUpdate { base_fee_msat: true, fee_rate: true, time_lock_delta: true };
    let sets = partial_update.unwrap_or(all);
    for (name, is_given, is_marked) in [
        ("base_fee_msat", base_fee_msat != 0, sets.base_fee_msat),
        ("fee_rate", fee_rate != 0.0 || fee_rate_ppm != 0, sets.fee_rate),
        ("time_lock_delta", time_lock_delta != 0, sets.time_lock_delta),
    ] {
        if is_given && !is_marked {
            let why = format!("{name} has a value, but partial_update does not mark it: mark it, or leave it out");
            return Err(Status::invalid_argument(why));
        }
    }
    refuse(&[
        ("inbound_fee", inbound_fee.is_some_and(|fee| fee != lnrpc::InboundFee::default())),
        ("both fee_rate and fee_rate_ppm", fee_rate != 0.0 && fee_rate_ppm != 0),
        ("a fee_rate outside 0 to 1", !(0.0..=1.0).contains(&fee_rate)),
        ("a base_fee_msat above 2147483647", i32::try_from(base_fee_msat).is_err()),
        ("a fee_rate_ppm above 1000000", fee_rate_ppm > 1_000_000),
    ])?;
    if sets.time_lock_delta && !(48..=2016).contains(&time_lock_delta) {
        return Err(Status::invalid_argument(format!(
            "time_lock_delta must be 48 to 2016, is {time_lock_delta}: to keep each channel's own, use partial_update"
        )));
    }
    Ok(v1::SetChannelPolicyRequest {
        channel_id: String::new(),
        base_fee_msat: sets.base_fee_msat.then(|| count(base_fee_msat)),
        fee_ppm: sets.fee_rate.then(|| count(fee_rate_ppm).max((fee_rate * 1e6).round() as i32)),
        cltv_delta: sets.time_lock_delta.then(|| count(time_lock_delta)),
    })
}

/// The fees come last, because the node honours only the policy before the newest for a while.
async fn change(
    call: &Call,
    limits: v1::RestrictChannelRequest,
    fees: v1::SetChannelPolicyRequest,
) -> Result<(), Status> {
    if limits.min_forward_msat.or(limits.max_forward_msat).is_some() {
        ask!(call, restrict_channel, limits).await?;
    }
    if fees.base_fee_msat.or(fees.fee_ppm).or(fees.cltv_delta).is_some() {
        ask!(call, set_channel_policy, fees).await?;
    }
    Ok(())
}

pub async fn set_status(
    call: Call,
    request: routerrpc::UpdateChanStatusRequest,
) -> Result<routerrpc::UpdateChanStatusResponse, Status> {
    let action = ChanStatusAction::try_from(request.action)
        .map_err(|_| Status::invalid_argument("action must be ENABLE, DISABLE or AUTO"))?;
    let point = channel_point_text(request.chan_point.as_ref())?;
    let channel = call.channels(false).await?.into_iter().find(|channel| channel.funding_outpoint == point);
    let request = v1::RestrictChannelRequest {
        channel_id: channel.ok_or_else(|| Status::not_found("edge not found"))?.channel_id,
        disabled: Some(action == ChanStatusAction::Disable),
        ..Default::default()
    };
    ask!(call.quickly(), restrict_channel, request).await?;
    Ok(routerrpc::UpdateChanStatusResponse {})
}

/// The policy of one of our channels. The graph gets it only later, or never.
pub fn own(channel: &v1::Channel) -> v1::GraphPolicy {
    v1::GraphPolicy {
        enabled: !channel.disabled,
        base_fee_msat: channel.base_fee_msat,
        fee_ppm: channel.fee_ppm,
        cltv_delta: channel.cltv_delta,
        min_htlc_msat: channel.min_forward_msat,
        max_htlc_msat: channel.max_forward_msat,
        update_time: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both lists are in this order: base fee, rate, delta.
    fn update(values: [u32; 3], marks: Option<[bool; 3]>) -> Result<[Option<i32>; 3], Status> {
        let partial = |[base_fee_msat, fee_rate, time_lock_delta]: [bool; 3]| lnrpc::PartialPolicyUpdate {
            base_fee_msat,
            fee_rate,
            time_lock_delta,
        };
        let set = fees(&lnrpc::PolicyUpdateRequest {
            base_fee_msat: values[0].into(),
            fee_rate_ppm: values[1],
            time_lock_delta: values[2],
            partial_update: marks.map(partial),
            ..Default::default()
        })?;
        Ok([set.base_fee_msat, set.fee_ppm, set.cltv_delta])
    }

    #[test]
    fn a_partial_update_sets_only_what_it_marks() {
        assert_eq!(update([0, 0, 144], None).unwrap(), [Some(0), Some(0), Some(144)]);
        assert_eq!(update([0, 0, 144], Some([false, false, true])).unwrap(), [None, None, Some(144)]);
        assert_eq!(update([0, 700, 0], Some([false, true, false])).unwrap(), [None, Some(700), None]);
        assert_eq!(update([0, 0, 0], Some([true, false, false])).unwrap(), [Some(0), None, None]);
        assert_eq!(update([0, 0, 0], Some([false; 3])).unwrap(), [None; 3]);
    }

    #[test]
    fn a_value_without_its_mark_and_a_missing_delta_are_refused() {
        for (values, marks, says) in [
            ([1, 0, 0], Some([false; 3]), "base_fee_msat has a value"),
            ([0, 1, 0], Some([false; 3]), "fee_rate has a value"),
            ([0, 0, 144], Some([false; 3]), "time_lock_delta has a value"),
            ([0, 700, 0], None, "use partial_update"),
        ] {
            let refusal = update(values, marks).unwrap_err();
            assert!(refusal.message().contains(says), "{refusal}");
        }
    }
}
