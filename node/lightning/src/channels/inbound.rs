//! How much a peer can really send over a channel. LDK's inbound capacity ignores the commitment's fee.

use holdfast_gossip::first_hop::commitment_fee::{htlc_count, least_kept_msat};
use lightning::ln::channel_state::ChannelDetails;

pub fn receivable_msat(channel: &ChannelDetails) -> u64 {
    let in_flight_msat: u64 = channel.pending_inbound_htlcs.iter().map(|htlc| htlc.amount_msat).sum();
    let allowed_msat = channel.inbound_htlc_maximum_msat.unwrap_or(u64::MAX).saturating_sub(in_flight_msat);
    let fee_msat = if channel.is_outbound { 0 } else { least_kept_msat(channel, htlc_count(channel)) };
    channel.inbound_capacity_msat.saturating_sub(fee_msat).min(allowed_msat)
}
