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

/// Returns how many HTLCs we offer at most in the channel. `due` is the rate that our channels of its kind are about to get.
pub fn slots(channel: &ChannelDetails, due: u32) -> u16 {
    // The other half is for the peer's next HTLCs, for a payment that adds several parts at once, and for a rise of the rate.
    let half = (paid_htlcs(channel, due) / 2).max(1);
    half.min(most_htlcs(channel, due)).try_into().unwrap_or(u16::MAX)
}

/// Returns how many HTLCs of ours the channel may have once a payment has added all its parts.
pub fn most_htlcs(channel: &ChannelDetails, due: u32) -> u64 {
    let paid = paid_htlcs(channel, due);
    let most = paid.saturating_sub(CROSSING_HTLCS);
    // Even at the highest rates, an idle channel must be able to pay.
    if htlc_count(channel) == 0 { most.max(paid.min(1)) } else { most }
}

/// Returns how many HTLCs of ours the limit pays for, beside those of the peer.
fn paid_htlcs(channel: &ChannelDetails, due: u32) -> u64 {
    let sat_per_kw = if channel.is_outbound { rate(channel).max(due) } else { rate(channel) };
    let incoming_msat = weight(channel, channel.pending_inbound_htlcs.len() as u64) * u64::from(sat_per_kw);
    let output_msat = (weight(channel, 1) - weight(channel, 0)) * u64::from(sat_per_kw);
    // Without anchors, an HTLC just below the dust limit costs several times as much as an output.
    let each_msat = if has_anchors(channel) { output_msat } else { dust_msat(channel, sat_per_kw) };
    fee_limit_msat(channel, sat_per_kw).saturating_sub(incoming_msat) / each_msat.max(1)
}

/// Returns the highest rate that these channels may get now. LDK gives the same rate to all of a kind that we have funded,
/// so a rise to `due` waits while it would take one of them beyond the limit.
pub fn ceiling<'a>(of_a_kind: impl Iterator<Item = &'a ChannelDetails> + Clone, due: u32) -> u32 {
    let rising = of_a_kind.clone().filter(|it| would_rise(it, due));
    let bearable = rising.clone().map(|it| highest_rate(it, due)).min().unwrap_or(u32::MAX);
    let Some(held) = rising.filter(|it| holds_back(it, due)).map(rate).min() else { return bearable };
    // A channel that cannot pay for `due` may well pay for this lower rate.
    let held = held.min(ceiling(of_a_kind.clone(), held));
    // LDK lowers a channel's rate if the new one is half of it or less, and a peer may close a channel over that. So a channel
    // that has risen earlier keeps its rate, even if one that lags far behind then exceeds the limit.
    let highest = of_a_kind.filter(|it| it.is_outbound && it.is_usable).map(rate).max().unwrap_or(0);
    held.max(highest / 2 + 1)
}

/// Whether a rise to this rate waits for the channel's HTLCs to end.
pub fn holds_back(channel: &ChannelDetails, due: u32) -> bool {
    would_rise(channel, due) && highest_rate(channel, due) < due
}

/// Whether LDK would send this rate. It leaves out a channel whose peer is away, or whose balance cannot pay for it.
fn would_rise(channel: &ChannelDetails, due: u32) -> bool {
    let incoming_msat: u64 = channel.pending_inbound_htlcs.iter().map(|htlc| htlc.amount_msat).sum();
    let outputs = amounts_msat(channel).filter(|msat| *msat >= dust_msat(channel, due)).count() as u64;
    let may_afford = channel.outbound_capacity_msat + incoming_msat >= weight(channel, outputs) * u64::from(due);
    channel.is_outbound && channel.is_usable && rate(channel) < due && may_afford
}

/// Returns the highest rate at which a channel stays within the limit, with the dust that it has at `due`, even if some HTLCs
/// cross the update.
fn highest_rate(channel: &ChannelDetails, due: u32) -> u32 {
    let weight = weight(channel, htlc_count(channel) + CROSSING_HTLCS);
    (fee_limit_msat(channel, due) / weight).try_into().unwrap_or(u32::MAX)
}

/// Returns what the HTLCs that may be dust at this rate leave of the limit.
fn fee_limit_msat(channel: &ChannelDetails, sat_per_kw: u32) -> u64 {
    LIMIT_MSAT.saturating_sub(amounts_msat(channel).filter(|msat| *msat < dust_msat(channel, sat_per_kw)).sum())
}

/// An HTLC below this amount may be dust.
fn dust_msat(channel: &ChannelDetails, sat_per_kw: u32) -> u64 {
    DUST_SAT * 1000 + if has_anchors(channel) { 0 } else { CLAIM_WEIGHT * u64::from(sat_per_kw) }
}

fn amounts_msat(channel: &ChannelDetails) -> impl Iterator<Item = u64> {
    let incoming = channel.pending_inbound_htlcs.iter().map(|htlc| htlc.amount_msat);
    incoming.chain(channel.pending_outbound_htlcs.iter().map(|htlc| htlc.amount_msat))
}

fn rate(channel: &ChannelDetails) -> u32 {
    channel.feerate_sat_per_1000_weight.unwrap_or(0)
}
