//! How much a channel can send. Routes, forwards, probes, quotes and the balance all ask here.
//!
//! The funder pays the commitment's fee, and that rises with each HTLC in either direction. A peer checks that we can pay
//! for its HTLC, but cannot see the HTLCs of ours that are still on the wire. If both together take us below our reserve,
//! the commitment is invalid and the channel closes. LDK's own limit leaves the fee of a single such *crossing* HTLC.
//!
//! So in a channel that we have funded, we keep the fee of a commitment with [`CROSSING_HTLCS`] more HTLCs, at twice the
//! present rate. For example, an idle channel with anchors at 10 sat/vB keeps 9,920 sat. That pays for 15 crossing HTLCs,
//! or for four while the rate doubles.
//!
//! A small channel keeps at most a tenth of its capacity beyond what BOLT 2 asks for, so fewer HTLCs may cross there.
//! Three HTLCs that cross a rise to more than twice the rate can still close a nearly empty channel.

use std::collections::HashSet;

use holdfast_routing::Obstacle;
use lightning::{
    ln::channel_state::{ChannelDetails, OutboundHTLCDetails},
    routing::router::{Path, RouteParameters},
    types::payment::PaymentHash,
};

use super::{
    close_limits::{CROSSING_HTLCS, CloseLimits},
    commitment_fee::{fee_msat, htlc_count, least_kept_msat},
};

/// Beyond what BOLT 2 asks for, we keep at most this share of a channel. Otherwise, a small one could send nothing in a spike.
const MOST_KEPT_PERCENT: u64 = 10;

/// Returns the largest HTLC that we offer in the channel now.
pub fn sendable_msat(channel: &ChannelDetails, limits: &CloseLimits) -> u64 {
    if limits.is_full(channel) {
        return 0;
    }
    channel.next_outbound_htlc_limit_msat.min(spendable_msat(channel, htlc_count(channel)))
}

/// Returns a copy of the channel that has our limit in place of LDK's, for the pathfinder.
pub(crate) fn as_first_hop(channel: &ChannelDetails, limits: &CloseLimits) -> ChannelDetails {
    ChannelDetails { next_outbound_htlc_limit_msat: sendable_msat(channel, limits), ..channel.clone() }
}

/// Whether the channels can send the first HTLCs of all these paths together.
pub fn can_send(mut channels: Vec<ChannelDetails>, paths: &[Path], limits: &CloseLimits) -> bool {
    paths.iter().all(|path| {
        let id = path.hops.first().map(|hop| hop.short_channel_id);
        let Some(channel) = channels.iter_mut().find(|it| [it.short_channel_id, it.outbound_scid_alias].contains(&id))
        else {
            return false;
        };
        let amount_msat = path.final_value_msat().saturating_add(path.fee_msat());
        let fits = amount_msat <= sendable_msat(channel, limits);
        add_htlc(channel, amount_msat);
        fits
    })
}

/// Counts an HTLC that LDK does not list yet in this copy of a channel.
pub fn add_htlc(channel: &mut ChannelDetails, amount_msat: u64) {
    channel.outbound_capacity_msat = channel.outbound_capacity_msat.saturating_sub(amount_msat);
    channel.next_outbound_htlc_limit_msat = channel.next_outbound_htlc_limit_msat.saturating_sub(amount_msat);
    channel.pending_outbound_htlcs.push(OutboundHTLCDetails {
        htlc_id: None,
        amount_msat,
        cltv_expiry: 0,
        payment_hash: PaymentHash([0; 32]),
        state: None,
        skimmed_fee_msat: None,
        is_dust: false,
    });
}

/// Returns why the [first hops](as_first_hop) of a payment cannot send its amount although they have the money.
pub fn hindrance(first_hops: &[ChannelDetails], route: &RouteParameters) -> Option<Obstacle> {
    let barred: HashSet<_> = route.payment_params.previously_failed_channels.iter().copied().map(Some).collect();
    let is_allowed =
        |it: &&ChannelDetails| !barred.contains(&it.short_channel_id) && !barred.contains(&it.outbound_scid_alias);
    let would_help = |later_msat: fn(&ChannelDetails) -> u64| {
        let helps = |now: u64, later: u64| now < route.final_value_msat && route.final_value_msat <= later;
        let (mut all_now, mut all_later) = (0, 0);
        for channel in first_hops.iter().filter(is_allowed) {
            let now = channel.next_outbound_htlc_limit_msat;
            let later = later_msat(channel).max(now);
            if helps(now, later) {
                return true;
            }
            all_now += now;
            all_later += later;
        }
        helps(all_now, all_later)
    };
    if would_help(after_htlcs_msat) {
        return Some(Obstacle::Slots);
    }
    would_help(|it| if is_funder_drained(it) { it.outbound_capacity_msat } else { 0 })
        .then_some(Obstacle::FunderDrained)
}

/// Whether we can send only dust, because the peer that funded the channel cannot pay the fee for a single HTLC's output.
/// That happens if it spends all that it may, and then raises the rate.
pub fn is_funder_drained(channel: &ChannelDetails) -> bool {
    let offered_msat: u64 = channel.pending_outbound_htlcs.iter().map(|htlc| htlc.amount_msat).sum();
    !channel.is_outbound
        && channel.next_outbound_htlc_limit_msat < channel.outbound_capacity_msat
        && (channel.inbound_capacity_msat + offered_msat) / 1000 < fee_msat(channel, 1) / 1000
}

/// Returns what a full channel can send once its HTLCs have ended, even if none of them brings us money.
fn after_htlcs_msat(channel: &ChannelDetails) -> u64 {
    if channel.next_outbound_htlc_limit_msat > 0 || htlc_count(channel) == 0 || is_funder_drained(channel) {
        return 0;
    }
    spendable_msat(channel, 0).min(channel.counterparty.outbound_htlc_maximum_msat.unwrap_or(u64::MAX))
}

/// Returns our balance above the reserve, less what we keep for the fee if we add an HTLC to this many.
fn spendable_msat(channel: &ChannelDetails, htlcs: u64) -> u64 {
    if !channel.is_outbound {
        return channel.outbound_capacity_msat;
    }
    let wanted_msat = 2 * fee_msat(channel, htlcs + 1 + CROSSING_HTLCS);
    let most_msat = least_kept_msat(channel, htlcs) + channel.channel_value_satoshis * 1000 / 100 * MOST_KEPT_PERCENT;
    channel.outbound_capacity_msat.saturating_sub(wanted_msat.min(most_msat))
}
