//! The fee that the funder of a channel pays for its commitment.

use lightning::ln::channel_state::ChannelDetails;

/// BOLT 3's weights of a commitment without HTLCs, and of each HTLC's output.
const WITH_ANCHORS: u64 = 1124;
const WITHOUT_ANCHORS: u64 = 724;
const HTLC: u64 = 172;

/// Returns the fee at the channel's present rate, if the commitment has outputs for this many HTLCs.
pub fn fee_msat(channel: &ChannelDetails, htlcs: u64) -> u64 {
    weight(channel, htlcs) * u64::from(channel.feerate_sat_per_1000_weight.unwrap_or(0))
}

/// Returns the weight of the channel's commitment, if that has outputs for this many HTLCs.
pub fn weight(channel: &ChannelDetails, htlcs: u64) -> u64 {
    let frame = if has_anchors(channel) { WITH_ANCHORS } else { WITHOUT_ANCHORS };
    frame + htlcs * HTLC
}

/// Returns the least that a funder keeps back when it adds an HTLC to this many. That includes BOLT 2's buffer for a spike:
/// one more HTLC and, without anchors, twice the rate.
pub fn least_kept_msat(channel: &ChannelDetails, htlcs: u64) -> u64 {
    let whole_sat = fee_msat(channel, htlcs + 2) / 1000;
    whole_sat * if has_anchors(channel) { 1000 } else { 2000 }
}

/// Returns how many HTLCs the channel has in both directions together.
pub fn htlc_count(channel: &ChannelDetails) -> u64 {
    (channel.pending_inbound_htlcs.len() + channel.pending_outbound_htlcs.len()) as u64
}

pub fn has_anchors(channel: &ChannelDetails) -> bool {
    channel.channel_type.as_ref().is_some_and(|kind| kind.requires_anchors_zero_fee_htlc_tx())
}
