//! The part of the channel manager that the gate uses.

use std::collections::BTreeSet;

use bitcoin::secp256k1::PublicKey;
use lightning::{
    events::{Event, EventsProvider, ReplayEvent},
    ln::{
        chan_utils::HTLCOutputInCommitment,
        channel_state::{ChannelDetails, ChannelShutdownState, OutboundHTLCStateDetails},
        channelmanager::AChannelManager,
        types::ChannelId,
    },
    util::errors::APIError,
};

pub trait ChannelView {
    fn channels_with(&self, peer: &PublicKey) -> Vec<ChannelId>;
    /// Those that have a funding transaction, and are neither ready nor closing.
    fn pending_with(&self, peer: &PublicKey) -> Vec<ChannelId>;
    fn closing_state(&self, peer: &PublicKey, channel: &ChannelId) -> ClosingState;
    /// Whether the channel exists and has a funding output, confirmed or not.
    fn is_funded(&self, peer: &PublicKey, channel: &ChannelId) -> bool;
    /// `None` until the channel is both confirmed and ready.
    fn short_id(&self, peer: &PublicKey, channel: &ChannelId) -> Option<u64>;
    /// How many more confirmations a channel needs that we fund. `None` if the peer funds it, or if it is ready.
    ///
    /// LDK panics if such a channel gets its last confirmation during a monitor update, and a `shutdown` causes one.
    fn missing_confirmations(&self, peer: &PublicKey, channel: &ChannelId) -> Option<u32>;
    /// Whether no HTLC is pending in the channel.
    fn is_idle(&self, peer: &PublicKey, channel: &ChannelId) -> bool;
    /// Whether the peer has yet to acknowledge (`revoke_and_ack`) an HTLC that we added.
    fn unacknowledged_adds(&self, peer: &PublicKey, channel: &ChannelId) -> bool;
    /// Our HTLCs with these ids, as our commitment lists them.
    fn offered(&self, peer: &PublicKey, channel: &ChannelId, ids: &BTreeSet<u64>) -> Vec<HTLCOutputInCommitment>;
    fn height(&self) -> u32;
    /// Completes the monitor updates that are durable by now, without sending anything.
    fn complete_updates(&self);
    /// Begins a cooperative close, at a fee rate in satoshi per 1000 weight units if one is given. The peer must have
    /// resumed the channel.
    fn close(&self, peer: &PublicKey, channel: &ChannelId, feerate: Option<u32>) -> Result<(), APIError>;
    /// Drops a channel that has no funding output yet, and tells the peer why. Leaves any other channel alone.
    fn abandon(&self, peer: &PublicKey, channel: &ChannelId, why: &str);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosingState {
    /// There is no such channel.
    Unknown,
    Open,
    /// We sent `shutdown`, and the peer has not answered.
    Initiated,
    /// The peer sent `shutdown`, and HTLCs are pending.
    Resolving,
    /// `shutdown` went both ways and no HTLC is left: a closing transaction may be signed already.
    Negotiating,
}

impl<CM: AChannelManager> ChannelView for CM {
    fn channels_with(&self, peer: &PublicKey) -> Vec<ChannelId> {
        let channels = self.get_cm().list_channels_with_counterparty(peer);
        channels.into_iter().map(|details| details.channel_id).collect()
    }

    fn pending_with(&self, peer: &PublicKey) -> Vec<ChannelId> {
        let mut channels = self.get_cm().list_channels_with_counterparty(peer);
        channels
            .retain(|it| it.funding_txo.is_some() && !it.is_channel_ready && closing_state(it) == ClosingState::Open);
        channels.into_iter().map(|details| details.channel_id).collect()
    }

    fn closing_state(&self, peer: &PublicKey, channel: &ChannelId) -> ClosingState {
        details(self, peer, channel).as_ref().map_or(ClosingState::Unknown, closing_state)
    }

    fn is_funded(&self, peer: &PublicKey, channel: &ChannelId) -> bool {
        details(self, peer, channel).is_some_and(|details| details.funding_txo.is_some())
    }

    fn short_id(&self, peer: &PublicKey, channel: &ChannelId) -> Option<u64> {
        details(self, peer, channel).filter(|details| details.is_channel_ready)?.short_channel_id
    }

    fn missing_confirmations(&self, peer: &PublicKey, channel: &ChannelId) -> Option<u32> {
        let ours = details(self, peer, channel).filter(|it| it.is_outbound && it.funding_txo.is_some())?;
        let missing = ours.confirmations_required?.saturating_sub(ours.confirmations.unwrap_or(0));
        (!ours.is_channel_ready).then_some(missing)
    }

    fn is_idle(&self, peer: &PublicKey, channel: &ChannelId) -> bool {
        details(self, peer, channel).as_ref().is_some_and(is_idle)
    }

    fn unacknowledged_adds(&self, peer: &PublicKey, channel: &ChannelId) -> bool {
        let adding = Some(OutboundHTLCStateDetails::AwaitingRemoteRevokeToAdd);
        details(self, peer, channel)
            .is_some_and(|details| details.pending_outbound_htlcs.iter().any(|htlc| htlc.state == adding))
    }

    fn offered(&self, peer: &PublicKey, channel: &ChannelId, ids: &BTreeSet<u64>) -> Vec<HTLCOutputInCommitment> {
        let htlcs = details(self, peer, channel).into_iter().flat_map(|details| details.pending_outbound_htlcs);
        htlcs
            .filter(|htlc| htlc.htlc_id.is_some_and(|id| ids.contains(&id)))
            .map(|htlc| HTLCOutputInCommitment {
                offered: true,
                amount_msat: htlc.amount_msat,
                cltv_expiry: htlc.cltv_expiry,
                payment_hash: htlc.payment_hash,
                transaction_output_index: None,
            })
            .collect()
    }

    fn height(&self) -> u32 {
        self.get_cm().current_best_block().height
    }

    fn complete_updates(&self) {
        // The manager does this before it hands out events, and keeps events that are not handled.
        self.get_cm().process_pending_events(&|_: Event| Err(ReplayEvent()));
    }

    fn close(&self, peer: &PublicKey, channel: &ChannelId, feerate: Option<u32>) -> Result<(), APIError> {
        if self.missing_confirmations(peer, channel) > Some(0) {
            return Err(APIError::ChannelUnavailable { err: "its funding lacks confirmations".to_owned() });
        }
        self.get_cm().close_channel_with_feerate_and_script(channel, peer, feerate, None)
    }

    fn abandon(&self, peer: &PublicKey, channel: &ChannelId, why: &str) {
        if !self.is_funded(peer, channel) {
            // It fails only if there is no such channel.
            let _ = self.get_cm().force_close_broadcasting_latest_txn(channel, peer, why.to_owned());
        }
    }
}

fn details(manager: &impl AChannelManager, peer: &PublicKey, channel: &ChannelId) -> Option<ChannelDetails> {
    let channels = manager.get_cm().list_channels_with_counterparty(peer);
    channels.into_iter().find(|details| details.channel_id == *channel)
}

fn is_idle(channel: &ChannelDetails) -> bool {
    channel.pending_inbound_htlcs.is_empty() && channel.pending_outbound_htlcs.is_empty()
}

fn closing_state(channel: &ChannelDetails) -> ClosingState {
    use ChannelShutdownState::*;
    match channel.channel_shutdown_state {
        // LDK says this about a channel in negotiation while its peer is disconnected.
        Some(ResolvingHTLCs) if is_idle(channel) => ClosingState::Negotiating,
        Some(ResolvingHTLCs) => ClosingState::Resolving,
        Some(ShutdownInitiated) => ClosingState::Initiated,
        Some(NegotiatingClosingFee | ShutdownComplete) => ClosingState::Negotiating,
        _ => ClosingState::Open,
    }
}
