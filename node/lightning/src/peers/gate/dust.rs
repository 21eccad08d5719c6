//! Keeps a channel open when its funder changes the fee rate while small HTLCs are in flight.
//!
//! LDK has one limit for dust. Beyond it, LDK fails new HTLCs back, but it answers any `update_fee` with a force-close.
//! Honest peers exceed the limit: an HTLC is in the commitment before we can fail it back, and the limit falls with our
//! fee estimate. A force-close would then give the miners the very money that the limit protects. So a new fee rate is
//! checked against a higher limit, which leaves out the dust that this rate has not caused.
//!
//! LDK also counts a commitment's fee as dust, as far as its rate exceeds our highest estimate. [`fee_rates`] limits that
//! rate already, so the limit of a peer's channel has room for this fee.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use holdfast_encoding::Slots;
use holdfast_proto::closing::weight;
use lightning::{
    chain::chaininterface::{ConfirmationTarget, FeeEstimator},
    ln::{channel_state::ChannelDetails, channelmanager::AChannelManager, msgs::UpdateFee, types::ChannelId},
    util::config::{ChannelConfigUpdate, MaxDustHTLCExposure},
};
use parking_lot::{Mutex, MutexGuard};

use super::fee_rates;

/// The limit on HTLCs without an output, in millisatoshi for each satoshi per 1000 weight units of the highest fee rate that
/// we expect. LDK's default is 10,000. With this, LDK refuses such HTLCs before the signer does (`dust-exposure`), unless
/// fees are above 1000 sat/vB. A fixed limit would either risk more while fees are low, or close channels when they rise.
const PER_FEE_RATE: u64 = 4000;
pub const USUAL_LIMIT: MaxDustHTLCExposure = MaxDustHTLCExposure::FeeRateMultiplier(PER_FEE_RATE);
/// The signer's default limit.
pub const HIGHEST_LIMIT_MSAT: u64 = 1_000_000_000;
/// Core Lightning's default. It stops a channel without anchors if our higher rate turns more than this into dust.
const OURS_WITHOUT_ANCHORS: MaxDustHTLCExposure = MaxDustHTLCExposure::FixedLimitMsat(50_000_000);
/// The highest dust limit that LDK accepts of a peer. A smaller HTLC may lack an output at any fee rate.
const SMALL_MSAT: u64 = 546_000;
/// Our highest estimate is never below this, in satoshi per 1000 weight units.
pub const ALWAYS_EXPECTED: u32 = 2500;
/// A commitment without anchors, with one HTLC and its claim (BOLT 3).
const WEIGHT_WITHOUT_ANCHORS: u64 = 724 + 172 + 703;

fn has_anchors(channel: &ChannelDetails) -> bool {
    channel.channel_type.as_ref().is_some_and(|kind| kind.supports_anchors_zero_fee_htlc_tx())
}

/// The room for fees at this rate. It is enough however far our estimate falls.
///
/// Real dust can take the same room. With anchors, that is at most [`SMALL_MSAT`] in each slot. Without them, large HTLCs
/// are dust too, so the room is small.
fn fee_room_msat(channel: &ChannelDetails, feerate: u32) -> u64 {
    let weight = if has_anchors(channel) { weight::commitment(fee_rates::FREE_HTLCS) } else { WEIGHT_WITHOUT_ANCHORS };
    if channel.is_outbound { 0 } else { u64::from(feerate.saturating_sub(ALWAYS_EXPECTED)) * weight }
}

/// Gives our channels without anchors their limit. LDK then sends no rate that would exceed it, so call this before its tick.
pub(crate) fn limit_ours(manager: &impl AChannelManager, channels: &[ChannelDetails]) {
    for channel in channels.iter().filter(|channel| is_ours_without_anchors(channel)) {
        if channel.config.is_some_and(|config| config.max_dust_htlc_exposure != OURS_WITHOUT_ANCHORS) {
            set(manager, &channel.counterparty.node_id, channel.channel_id, OURS_WITHOUT_ANCHORS);
        }
    }
}

fn is_ours_without_anchors(channel: &ChannelDetails) -> bool {
    channel.is_outbound && channel.channel_type.is_some() && !has_anchors(channel)
}

fn set(manager: &impl AChannelManager, peer: &PublicKey, channel: ChannelId, limit: MaxDustHTLCExposure) {
    let update = ChannelConfigUpdate { max_dust_htlc_exposure_msat: Some(limit), ..Default::default() };
    // Fails only if the channel has closed meanwhile.
    let _ = manager.get_cm().update_partial_channel_config(peer, &[channel], &update);
}

/// Adjusts LDK's limit on dust, for the gate.
pub trait LimitDust: Send + Sync {
    /// Notes a peer's new fee rate. LDK checks it at the next `commitment_signed`.
    fn propose(&self, peer: PublicKey, update: &UpdateFee);

    /// Takes the fee rate that the peer has proposed since its last `commitment_signed`.
    fn take_proposed(&self, peer: PublicKey, channel: ChannelId) -> Option<u32>;

    /// Raises the limit for the check of this fee rate. Add no HTLC until [`Self::restore`].
    fn raise(&self, peer: &PublicKey, channel: &ChannelId, feerate: u32);

    /// Gives all channels of the peer the limit for their fee rate. A crash can leave one with a raised limit.
    fn restore(&self, peer: &PublicKey);

    /// Call this after each `revoke_and_ack`. A fee rate that has crossed our own update takes effect only then.
    fn revoked(&self, peer: PublicKey, channel: ChannelId);

    fn disconnected(&self, peer: &PublicKey);
}

/// Adjusts the limits of a manager's channels.
pub struct DustLimits<M, F> {
    manager: M,
    fees: F,
    proposed: Mutex<BTreeMap<Address, u32>>,
    /// The channels whose fee rate may change at the next `revoke_and_ack`.
    unsettled: Mutex<BTreeSet<Address>>,
}

impl<M: Deref, F: Deref> DustLimits<M, F>
where
    M::Target: AChannelManager,
    F::Target: FeeEstimator,
{
    pub fn new(manager: M, fees: F) -> Self {
        Self { manager, fees, proposed: Mutex::default(), unsettled: Mutex::default() }
    }

    fn channels(&self, peer: &PublicKey) -> impl Iterator<Item = ChannelDetails> {
        self.manager.get_cm().list_channels_with_counterparty(peer).into_iter()
    }

    fn usual_msat(&self) -> u64 {
        u64::from(self.fees.get_est_sat_per_1000_weight(ConfirmationTarget::MaximumFeeEstimate)) * PER_FEE_RATE
    }

    fn follow_rate(&self, channel: &ChannelDetails) {
        let limit = match fee_room_msat(channel, channel.feerate_sat_per_1000_weight.unwrap_or(0)) {
            _ if is_ours_without_anchors(channel) => OURS_WITHOUT_ANCHORS,
            0 => USUAL_LIMIT,
            room => MaxDustHTLCExposure::FixedLimitMsat((self.usual_msat() + room).min(HIGHEST_LIMIT_MSAT)),
        };
        if channel.config.is_some_and(|config| config.max_dust_htlc_exposure != limit) {
            set(self.manager.get_cm(), &channel.counterparty.node_id, channel.channel_id, limit);
        }
    }

    fn unsettled(&self) -> MutexGuard<'_, BTreeSet<Address>> {
        self.unsettled.lock()
    }

    fn proposed(&self) -> MutexGuard<'_, BTreeMap<Address, u32>> {
        self.proposed.lock()
    }
}

impl<M, F> LimitDust for DustLimits<M, F>
where
    M: Deref + Send + Sync,
    M::Target: AChannelManager,
    F: Deref + Send + Sync,
    F::Target: FeeEstimator,
{
    fn propose(&self, peer: PublicKey, update: &UpdateFee) {
        self.proposed().insert((peer, update.channel_id), update.feerate_per_kw);
    }

    fn take_proposed(&self, peer: PublicKey, channel: ChannelId) -> Option<u32> {
        self.proposed().remove(&(peer, channel))
    }

    fn raise(&self, peer: &PublicKey, channel: &ChannelId, feerate: u32) {
        let Some(details) = self.channels(peer).find(|details| details.channel_id == *channel) else { return };
        let slots = self.manager.get_cm().get_current_config().channel_handshake_config.our_max_accepted_htlcs;
        let limit = if details.feerate_sat_per_1000_weight.is_some_and(|current| feerate <= current) {
            HIGHEST_LIMIT_MSAT
        } else if feerate > fee_rates::highest(&*self.fees, has_anchors(&details), slots) {
            // LDK then closes the channel, before we have signed this rate.
            0
        } else {
            let outgoing = details.pending_outbound_htlcs.iter().map(|htlc| htlc.amount_msat);
            // LDK does not list the incoming HTLCs that arrive together with the fee rate.
            let incoming = u64::from(slots.max(Slots::default().incoming)) * SMALL_MSAT;
            let small = incoming + outgoing.filter(|msat| *msat < SMALL_MSAT).sum::<u64>();
            self.usual_msat() + fee_room_msat(&details, feerate) + small
        };
        set(self.manager.get_cm(), peer, *channel, MaxDustHTLCExposure::FixedLimitMsat(limit.min(HIGHEST_LIMIT_MSAT)));
    }

    fn restore(&self, peer: &PublicKey) {
        for details in self.channels(peer) {
            self.follow_rate(&details);
            if !details.is_outbound {
                self.unsettled().insert((*peer, details.channel_id));
            }
        }
    }

    fn revoked(&self, peer: PublicKey, channel: ChannelId) {
        let was_unsettled = self.unsettled().remove(&(peer, channel));
        if was_unsettled {
            self.channels(&peer).filter(|it| it.channel_id == channel).for_each(|it| self.follow_rate(&it));
        }
    }

    fn disconnected(&self, peer: &PublicKey) {
        self.proposed().retain(|(other, _), _| other != peer);
        self.unsettled().retain(|(other, _)| other != peer);
    }
}
