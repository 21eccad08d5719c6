//! Keeps each commitment within LND's limit on fees and dust, which no handshake announces.
//!
//! By default, LND lets a commitment's fee and its dust HTLCs cost 500,000 sat together. If our HTLC or our new rate exceeds
//! that, LND fails the link, and does so again on each connection, because we cannot take the update back. All HTLCs then
//! stick until the channel is force-closed. We cannot tell which program a peer runs, so every channel keeps the limit.
//!
//! For example, at 200 sat/vB the limit pays for 51 HTLCs, and the node offers 25.

use holdfast_proto::closing::{ANCHORS_SAT, DUST_SAT};
use lightning::ln::channel_state::ChannelDetails;

use super::{
    close_limits::CROSSING_HTLCS,
    commitment_fee::{has_anchors, htlc_count, weight},
};

/// LND's default for `channel-max-fee-exposure`, less the anchors.
const LIMIT_MSAT: u64 = (500_000 - ANCHORS_SAT) * 1000;
/// Without anchors, an HTLC is dust if it cannot pay for a claim of this weight (BOLT 3).
const CLAIM_WEIGHT: u64 = 703;

/// Returns how many HTLCs we offer at most in the channel. `due` is the rate that our channels with anchors are about to get.
pub fn slots(channel: &ChannelDetails, due: u32) -> u16 {
    let sat_per_kw = if follows_our_rate(channel) { rate(channel).max(due) } else { rate(channel) };
    let paid_weight = fee_limit_msat(channel, sat_per_kw) / u64::from(sat_per_kw.max(1));
    let free_weight = paid_weight.saturating_sub(weight(channel, channel.pending_inbound_htlcs.len() as u64));
    let htlcs = free_weight / (weight(channel, 1) - weight(channel, 0));
    // The other half is for the peer's next HTLCs, for a payment that adds several parts at once, and for a rise of the rate.
    (htlcs / 2).try_into().unwrap_or(u16::MAX)
}

/// Returns the highest rate that our channels with anchors may get now. LDK gives all of them the same, so a rise to `due`
/// waits while it would take one of them beyond the limit.
pub fn ceiling(channels: &[ChannelDetails], due: u32) -> u32 {
    let bearable = channels.iter().filter(|it| would_rise(it, due)).map(highest_rate).min().unwrap_or(u32::MAX);
    let Some(held) = channels.iter().filter(|it| holds_back(it, due)).map(rate).min() else { return bearable };
    // LDK lowers a channel's rate if the new one is half of it or less, and a peer may close a channel over that. So a channel
    // that has risen earlier keeps its rate, even if one that lags far behind then exceeds the limit.
    let highest = channels.iter().filter(|it| follows_our_rate(it) && it.is_usable).map(rate).max().unwrap_or(0);
    held.max(highest / 2 + 1)
}

/// Whether a rise to this rate waits for the channel's HTLCs to end.
pub fn holds_back(channel: &ChannelDetails, due: u32) -> bool {
    would_rise(channel, due) && highest_rate(channel) < due
}

/// Whether LDK would send this rate. It leaves out a channel whose peer is away, or whose balance cannot pay for it.
fn would_rise(channel: &ChannelDetails, due: u32) -> bool {
    let incoming_msat: u64 = channel.pending_inbound_htlcs.iter().map(|htlc| htlc.amount_msat).sum();
    let outputs = amounts_msat(channel).filter(|msat| *msat >= DUST_SAT * 1000).count() as u64;
    let may_afford = channel.outbound_capacity_msat + incoming_msat >= weight(channel, outputs) * u64::from(due);
    follows_our_rate(channel) && channel.is_usable && rate(channel) < due && may_afford
}

/// Returns the highest rate at which a channel with anchors stays within the limit, even if some HTLCs cross the update.
fn highest_rate(channel: &ChannelDetails) -> u32 {
    let weight = weight(channel, htlc_count(channel) + CROSSING_HTLCS);
    (fee_limit_msat(channel, rate(channel)) / weight).try_into().unwrap_or(u32::MAX)
}

/// Returns what the HTLCs that may be dust at this rate leave of the limit.
fn fee_limit_msat(channel: &ChannelDetails, sat_per_kw: u32) -> u64 {
    let claim_msat = if has_anchors(channel) { 0 } else { CLAIM_WEIGHT * u64::from(sat_per_kw) };
    LIMIT_MSAT.saturating_sub(amounts_msat(channel).filter(|msat| *msat < DUST_SAT * 1000 + claim_msat).sum())
}

fn amounts_msat(channel: &ChannelDetails) -> impl Iterator<Item = u64> {
    let incoming = channel.pending_inbound_htlcs.iter().map(|htlc| htlc.amount_msat);
    incoming.chain(channel.pending_outbound_htlcs.iter().map(|htlc| htlc.amount_msat))
}

fn follows_our_rate(channel: &ChannelDetails) -> bool {
    channel.is_outbound && has_anchors(channel)
}

fn rate(channel: &ChannelDetails) -> u32 {
    channel.feerate_sat_per_1000_weight.unwrap_or(0)
}
