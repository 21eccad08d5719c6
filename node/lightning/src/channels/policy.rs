//! Sets a channel's forwarding policy.
//!
//! LDK keeps each channel's policy in the manager, so a new leader charges the same as the old one. A change is
//! announced to the network after its commit.

use std::ops::RangeInclusive;

use holdfast_commit::queue::CommitLock;
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::calls::limits;
use lightning::{
    ln::{channel_state::ChannelDetails, channelmanager::MIN_CLTV_EXPIRY_DELTA},
    util::{config::ChannelConfigUpdate, errors::APIError},
};

use super::{Channels, message::forward_limits_msat, open::misuse};
use crate::peers::restriction::Restriction;

/// In parts per million. A fee above the payment itself must be a mistake.
const MAX_FEE_PPM: u32 = 1_000_000;
/// Two weeks: payers accept no more for a whole route.
const MAX_CLTV_DELTA: u32 = 2016;

impl Channels {
    pub async fn set_policy(&self, request: v1::SetChannelPolicyRequest) -> Result<v1::Channel, Error> {
        self.calls.must_run()?;
        let update = parse(&request)?;
        let channel = self.find(&request.channel_id)?;
        tokio::task::block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                self.calls.must_run()?;
                self.prices.set(locked, &channel, &update).map_err(|error| misuse("channel_id", error))
            })
        })?;
        self.calls.committed().await?;
        Ok(self.message(&self.find(&request.channel_id)?))
    }

    pub async fn restrict(&self, request: v1::RestrictChannelRequest) -> Result<v1::Channel, Error> {
        tokio::task::block_in_place(|| self.calls.queue().with_state(|_| self.restrict_now(&request)))?;
        self.calls.committed().await?;
        Ok(self.message(&self.find(&request.channel_id)?))
    }

    fn restrict_now(&self, request: &v1::RestrictChannelRequest) -> Result<(), Error> {
        self.calls.must_run()?;
        let channel = self.find(&request.channel_id)?;
        let unconfirmed = || Error::misuse("channel_id", "has no short id yet: wait until its funding confirms");
        let (short_id, peer) = (channel.short_channel_id.ok_or_else(unconfirmed)?, &channel.counterparty);
        let least = peer.outbound_htlc_minimum_msat.unwrap_or(0);
        let most = peer.outbound_htlc_maximum_msat.unwrap_or(0);
        let amount = |field: &str, msat: Option<i64>| {
            let wrong = || Error::misuse(field, format!("must be {least} to {most}, as agreed with the peer"));
            let allowed = |msat: i64| u64::try_from(msat).ok().filter(|msat| (least..=most).contains(msat));
            msat.map(|msat| allowed(msat).ok_or_else(wrong)).transpose()
        };
        let before = Restriction::read(&self.prices.kv, short_id)?;
        let after = Restriction {
            min_msat: amount("min_forward_msat", request.min_forward_msat)?.or(before.min_msat),
            max_msat: amount("max_forward_msat", request.max_forward_msat)?.or(before.max_msat),
            disabled: request.disabled.unwrap_or(before.disabled),
            cap_msat: before.cap_msat,
        };
        let [min_msat, max_msat] = forward_limits_msat(&channel, after);
        if max_msat < min_msat.max(1) {
            return Err(Error::misuse(
                "max_forward_msat",
                format!("must be at least {}, is {max_msat}", min_msat.max(1)),
            ));
        }
        if after == before {
            return Ok(());
        }
        channel
            .outbound_scid_alias
            .into_iter()
            .chain([short_id])
            .try_for_each(|id| after.store(&self.prices.kv, id))?;
        self.announce_again(&channel).map_err(|error| misuse("channel_id", error))
    }

    /// Announces no larger forwards than the signers would agree to.
    pub(super) fn cap_forwards(&self, _: &CommitLock<'_>, cap_msat: Option<u64>) {
        let before_msat = Restriction::cap_msat(&self.prices.kv);
        if cap_msat == before_msat {
            return;
        }
        Restriction::set_cap(&self.prices.kv, cap_msat);
        for channel in self.manager.list_channels().iter().filter(|channel| channel.is_channel_ready) {
            let own = channel.short_channel_id.map(|id| Restriction::of(&self.prices.kv, id)).unwrap_or_default();
            let limits = |cap_msat| forward_limits_msat(channel, Restriction { cap_msat, ..own });
            if limits(before_msat) != limits(cap_msat) {
                // Fails only if the channel has closed.
                let _ = self.announce_again(channel);
            }
        }
    }

    /// LDK announces a policy only if it has changed. It honours the first of these for a while, so that one is stricter.
    fn announce_again(&self, channel: &ChannelDetails) -> Result<(), APIError> {
        let delta = channel.config.unwrap_or_default().cltv_expiry_delta;
        [delta.saturating_add(1), delta].into_iter().try_for_each(|delta| {
            let update = ChannelConfigUpdate { cltv_expiry_delta: Some(delta), ..Default::default() };
            self.manager.update_partial_channel_config(&channel.counterparty.node_id, &[channel.channel_id], &update)
        })
    }
}

fn parse(request: &v1::SetChannelPolicyRequest) -> Result<ChannelConfigUpdate, Error> {
    let v1::SetChannelPolicyRequest { base_fee_msat, fee_ppm, cltv_delta, .. } = *request;
    if base_fee_msat.is_none() && fee_ppm.is_none() && cltv_delta.is_none() {
        return Err(Error::misuse("base_fee_msat", "is needed, or fee_ppm or cltv_delta: nothing would change"));
    }
    let parse = |field: &str, value: Option<i32>, allowed: RangeInclusive<u32>| {
        value.map(|value| limits::within(field, value, allowed)).transpose()
    };
    let cltv_delta = parse("cltv_delta", cltv_delta, MIN_CLTV_EXPIRY_DELTA.into()..=MAX_CLTV_DELTA)?;
    Ok(ChannelConfigUpdate {
        forwarding_fee_base_msat: parse("base_fee_msat", base_fee_msat, 0..=i32::MAX as u32)?,
        forwarding_fee_proportional_millionths: parse("fee_ppm", fee_ppm, 0..=MAX_FEE_PPM)?,
        cltv_expiry_delta: cltv_delta.and_then(|delta| u16::try_from(delta).ok()),
        max_dust_htlc_exposure_msat: None,
        force_close_avoidance_max_fee_satoshis: None,
        accept_underpaying_htlcs: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_impossible_policy_is_refused_by_name() {
        let request = v1::SetChannelPolicyRequest::default();
        let with = |base_fee_msat, fee_ppm, cltv_delta| v1::SetChannelPolicyRequest {
            base_fee_msat,
            fee_ppm,
            cltv_delta,
            ..request.clone()
        };
        let min = i32::from(MIN_CLTV_EXPIRY_DELTA);
        for (request, field) in [
            (request.clone(), "base_fee_msat"),
            (with(Some(-1), None, None), "base_fee_msat"),
            (with(None, Some(1_000_001), None), "fee_ppm"),
            (with(None, None, Some(min - 1)), "cltv_delta"),
            (with(None, None, Some(i32::from(u16::MAX) + 1)), "cltv_delta"),
        ] {
            assert!(matches!(parse(&request), Err(Error::Misuse { field: at, .. }) if at == field), "{request:?}");
        }
        let update = parse(&with(Some(0), Some(1_000_000), Some(min))).unwrap();
        assert_eq!(update.forwarding_fee_base_msat, Some(0));
        assert_eq!(update.cltv_expiry_delta, Some(MIN_CLTV_EXPIRY_DELTA));
        assert_eq!(update.accept_underpaying_htlcs, None);
    }
}
