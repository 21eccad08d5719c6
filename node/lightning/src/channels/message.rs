//! Converts channels into the API's messages.

use holdfast_gossip::scid;
use holdfast_model::ChannelRow;
use holdfast_proto::{
    error::Error,
    node::{count, signed, timestamp, v1},
};
use lightning::{
    chain::channelmonitor::Balance,
    ln::channel_state::{ChannelDetails, ChannelShutdownState},
    types::payment::PaymentHash,
};

use crate::peers::restriction::Restriction;

/// `closes_again` is set if the channel was closing at the last takeover. LDK shows it as open until its peer is back.
/// `lost` is set if it closes because the signer has lost its record.
pub fn of(channel: &ChannelDetails, restriction: Restriction, closes_again: bool, lost: bool) -> v1::Channel {
    let shuts_down = !matches!(channel.channel_shutdown_state, None | Some(ChannelShutdownState::NotShuttingDown));
    let closing = shuts_down || closes_again;
    let anchors = channel.channel_type.as_ref().is_some_and(|kind| kind.requires_anchors_zero_fee_htlc_tx());
    let state = match (closing, channel.is_channel_ready) {
        (true, _) => v1::ChannelState::Closing,
        (false, true) => v1::ChannelState::Ready,
        (false, false) => v1::ChannelState::Pending,
    };
    let channel_type = if anchors { v1::ChannelType::Anchors } else { v1::ChannelType::StaticRemoteKey };
    let (pending_htlcs, peer) = (pending_htlcs(channel), &channel.counterparty);
    let [local_msat, remote_msat] = sides_msat(channel, &pending_htlcs, anchors).map(signed);
    let [min_forward_msat, max_forward_msat] = forward_limits_msat(channel, restriction).map(signed);
    v1::Channel {
        channel_id: channel.channel_id.to_string(),
        user_channel_id: format!("{:032x}", channel.user_channel_id),
        counterparty: channel.counterparty.node_id.to_string(),
        state: state.into(),
        usable: channel.is_usable,
        channel_type: channel_type.into(),
        funding_outpoint: channel.funding_txo.map(|o| o.into_bitcoin_outpoint().to_string()).unwrap_or_default(),
        short_channel_id: channel.short_channel_id.map(scid::format).unwrap_or_default(),
        capacity_sat: signed(channel.channel_value_satoshis),
        outbound_msat: signed(channel.outbound_capacity_msat),
        inbound_msat: signed(channel.inbound_capacity_msat),
        initiator: channel.is_outbound,
        announced: channel.is_announced,
        pending_htlc_count: count(channel.pending_inbound_htlcs.len() + channel.pending_outbound_htlcs.len()),
        base_fee_msat: channel.config.map_or(0, |config| count(config.forwarding_fee_base_msat)),
        fee_ppm: channel.config.map_or(0, |config| count(config.forwarding_fee_proportional_millionths)),
        cltv_delta: channel.config.map_or(0, |config| config.cltv_expiry_delta.into()),
        close_reason: if lost { "the signer has lost its record of this channel".into() } else { String::new() },
        local_msat,
        remote_msat,
        local_limits: Some(v1::ChannelLimits {
            reserve_sat: signed(channel.unspendable_punishment_reserve.unwrap_or(0)),
            min_htlc_msat: signed(peer.outbound_htlc_minimum_msat.unwrap_or(0)),
            max_htlc_msat: signed(peer.outbound_htlc_maximum_msat.unwrap_or(0)),
            close_delay_blocks: channel.force_close_spend_delay.unwrap_or(0).into(),
        }),
        remote_limits: Some(v1::ChannelLimits {
            reserve_sat: signed(peer.unspendable_punishment_reserve),
            min_htlc_msat: signed(channel.inbound_htlc_minimum_msat.unwrap_or(0)),
            max_htlc_msat: signed(channel.inbound_htlc_maximum_msat.unwrap_or(0)),
            close_delay_blocks: 0,
        }),
        remote_policy: remote_policy(channel),
        htlcs: pending_htlcs,
        min_forward_msat,
        max_forward_msat,
        disabled: restriction.disabled,
        confirmations: count(channel.confirmations.unwrap_or(0)),
        required_confirmations: count(channel.confirmations_required.unwrap_or(0)),
        fee_rate_sat_per_kw: count(channel.feerate_sat_per_1000_weight.unwrap_or(0)),
        ..Default::default()
    }
}

/// LDK keeps only the fees and the CLTV delta of the peer's `channel_update`, so the limits are those of the opening.
fn remote_policy(channel: &ChannelDetails) -> Option<v1::GraphPolicy> {
    let sent = channel.counterparty.forwarding_info.as_ref()?;
    Some(v1::GraphPolicy {
        enabled: channel.is_usable,
        base_fee_msat: count(sent.fee_base_msat),
        fee_ppm: count(sent.fee_proportional_millionths),
        cltv_delta: sent.cltv_expiry_delta.into(),
        min_htlc_msat: signed(channel.inbound_htlc_minimum_msat.unwrap_or(0)),
        max_htlc_msat: signed(channel.inbound_htlc_maximum_msat.unwrap_or(0)),
        update_time: None,
    })
}

/// The smallest and the largest HTLC in its policy. LDK offers at most 90 % of the capacity.
pub fn forward_limits_msat(channel: &ChannelDetails, restriction: Restriction) -> [u64; 2] {
    let peer = &channel.counterparty;
    let usual_max = peer.outbound_htlc_maximum_msat.unwrap_or(0).min(channel.channel_value_satoshis * 900);
    [restriction.min_msat.or(peer.outbound_htlc_minimum_msat).unwrap_or(0), restriction.most_msat(usual_max)]
}

fn pending_htlcs(channel: &ChannelDetails) -> Vec<v1::PendingHtlc> {
    let inbound = channel.pending_inbound_htlcs.iter().map(|h| v1::PendingHtlc {
        dust: h.is_dust,
        id: Some(signed(h.htlc_id)),
        ..htlc(true, h.amount_msat, h.payment_hash, h.cltv_expiry)
    });
    let outbound = channel.pending_outbound_htlcs.iter().map(|h| v1::PendingHtlc {
        dust: h.is_dust,
        id: h.htlc_id.map(signed),
        ..htlc(false, h.amount_msat, h.payment_hash, h.cltv_expiry)
    });
    inbound.chain(outbound).collect()
}

fn htlc(inbound: bool, amount_msat: u64, hash: PaymentHash, expiry: u32) -> v1::PendingHtlc {
    let (amount_msat, expiry_height) = (signed(amount_msat), count(expiry));
    v1::PendingHtlc { inbound, amount_msat, payment_hash: hash.to_string(), expiry_height, ..Default::default() }
}

pub fn htlc_on_chain(balance: &Balance) -> Option<v1::PendingHtlc> {
    match *balance {
        Balance::ContentiousClaimable { amount_satoshis, payment_hash, timeout_height: expiry, .. }
        | Balance::MaybePreimageClaimableHTLC { amount_satoshis, payment_hash, expiry_height: expiry } => {
            Some(htlc(true, amount_satoshis * 1000, payment_hash, expiry))
        }
        Balance::MaybeTimeoutClaimableHTLC { amount_satoshis, payment_hash, claimable_height, .. } => {
            Some(htlc(false, amount_satoshis * 1000, payment_hash, claimable_height))
        }
        _ => None,
    }
}

/// Our balance and the peer's. LDK shows each only as far as it exceeds its reserve and the funder's anchors, but one of
/// them does.
fn sides_msat(channel: &ChannelDetails, htlcs: &[v1::PendingHtlc], has_anchors: bool) -> [u64; 2] {
    let hidden_msat =
        |reserve_sat: u64, is_funder| (reserve_sat + if is_funder && has_anchors { 660 } else { 0 }) * 1000;
    let ours_msat = hidden_msat(channel.unspendable_punishment_reserve.unwrap_or(0), channel.is_outbound);
    let peers_msat = hidden_msat(channel.counterparty.unspendable_punishment_reserve, !channel.is_outbound);
    let pending_msat: u64 = htlcs.iter().map(|htlc| htlc.amount_msat.unsigned_abs()).sum();
    let both_msat = (channel.channel_value_satoshis * 1000).saturating_sub(pending_msat);
    let local_msat = match (channel.outbound_capacity_msat, channel.inbound_capacity_msat) {
        (0, 0) => 0,
        (0, inbound) => both_msat.saturating_sub(inbound + peers_msat),
        (outbound, _) => outbound + ours_msat,
    };
    [local_msat, both_msat.saturating_sub(local_msat)]
}

/// Adds the signer's refusal that holds the channel, if there is one. That of a limit names its pass.
pub fn with_refusal(channel: v1::Channel, refusal: Option<Error>) -> v1::Channel {
    let Some(refusal) = refusal else { return channel };
    let remedy = format!("to give the channel up, run `holdfast channel close {} --force`", channel.channel_id);
    v1::Channel { usable: false, refusal: format!("{refusal}; {remedy}"), ..channel }
}

/// A closed channel, with the details that its row has, and what is `left` in its monitor.
pub fn of_closed(row: ChannelRow, left: &[Balance]) -> v1::Channel {
    let maturity = |balance: &Balance| match balance {
        Balance::ClaimableAwaitingConfirmations { confirmation_height, .. } => Some(count(*confirmation_height)),
        _ => None,
    };
    v1::Channel {
        closing_sat: signed(left.iter().map(Balance::claimable_amount_satoshis).sum()),
        maturity_height: left.iter().filter_map(maturity).max(),
        htlcs: left.iter().filter_map(htlc_on_chain).collect(),
        channel_id: hex::encode(row.channel_id),
        user_channel_id: format!("{:032x}", row.user_channel_id),
        counterparty: row.counterparty.map(hex::encode).unwrap_or_default(),
        state: v1::ChannelState::Closed.into(),
        funding_outpoint: row.funding.unwrap_or_default(),
        close_reason: row.close_reason.unwrap_or_default(),
        close_time: row.closed_ms.map(timestamp),
        ..Default::default()
    }
}
