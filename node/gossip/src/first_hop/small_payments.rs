//! Keeps a quarter of each channel's outgoing HTLC slots for payments of at least 10,000 sat.
//!
//! A payee can hold a payment for days. Without this rule, fifty withdrawals of 10 sat would fill a channel, and nobody
//! else could withdraw through it. The node cannot limit each payee instead, because many customers share one.

use std::collections::HashMap;

use lightning::{
    ln::{channel_state::ChannelDetails, types::ChannelId},
    routing::router::RouteParameters,
};
use parking_lot::RwLock;

const LARGE_MSAT: u64 = 10_000_000;
/// The slots that a channel counts with for its first seconds under a leader, until that has read the real number.
/// Few peers accept fewer HTLCs.
const ASSUMED_SLOTS: u16 = 30;

/// A copy of each channel's number of outgoing slots. The router runs under LDK's locks, so it cannot ask LDK.
#[derive(Default)]
pub struct SmallPayments {
    slots: RwLock<HashMap<ChannelId, u16>>,
}

impl SmallPayments {
    pub fn set_slots(&self, slots: HashMap<ChannelId, u16>) {
        *self.slots.write() = slots;
    }

    /// Narrows the search for a small payment to the free slots.
    pub fn restrict(&self, first_hops: &mut [ChannelDetails], route: &mut RouteParameters) {
        for channel in first_hops {
            let free = u8::try_from(self.free_slots(channel)).unwrap_or(u8::MAX);
            if free == 0 {
                channel.next_outbound_htlc_limit_msat = 0;
            } else if free < route.payment_params.max_path_count && !channel.pending_outbound_htlcs.is_empty() {
                // A payee can make us split a payment, and all its parts may take this channel.
                route.payment_params.max_path_count = free;
            }
        }
    }

    /// How many more small HTLCs the channel takes.
    pub fn free_slots(&self, channel: &ChannelDetails) -> usize {
        let slots = self.slots.read().get(&channel.channel_id).copied();
        let used = channel.pending_outbound_htlcs.iter().filter(|htlc| is_small(htlc.amount_msat)).count();
        small_slots(slots.unwrap_or(ASSUMED_SLOTS)).saturating_sub(used)
    }
}

pub fn is_small(amount_msat: u64) -> bool {
    amount_msat < LARGE_MSAT
}

/// How many of a channel's slots small payments and small forwards may take together.
pub fn small_slots(slots: u16) -> usize {
    (slots - slots / 4).into()
}
