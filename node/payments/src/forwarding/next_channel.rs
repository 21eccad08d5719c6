//! Keeps forwards within what their outgoing channel [can send](holdfast_gossip::first_hop::outbound).
//!
//! Whichever channel the onion names, LDK takes the one with the next peer that has the least to spare by LDK's own limit.
//! Nothing can steer that choice. So this module predicts it, and a forward fails if that channel must keep the money.

use std::collections::HashMap;

use bitcoin::secp256k1::PublicKey;
use holdfast_encoding::Slots;
use holdfast_gossip::first_hop::{
    close_limits::CloseLimits,
    outbound::{add_htlc, sendable_msat},
};
use lightning::ln::channel_state::ChannelDetails;

use super::share::Next;

/// The channels as they will be once the forwards that we have let through have left.
pub(super) struct NextChannels<'a> {
    listed: &'a [(ChannelDetails, Slots)],
    limits: &'a CloseLimits,
    /// Copies of the channels with each peer that a forward has named.
    copies: HashMap<PublicKey, Vec<ChannelDetails>>,
}

impl<'a> NextChannels<'a> {
    pub fn new(listed: &'a [(ChannelDetails, Slots)], limits: &'a CloseLimits) -> Self {
        Self { listed, limits, copies: HashMap::new() }
    }

    /// Whether the forward may go on. If it fits no channel at all, LDK fails it with the exact reason.
    pub fn allow(&mut self, next: Next) -> bool {
        let limits = self.limits;
        self.chosen(next).is_none_or(|channel| next.msat <= sendable_msat(channel, limits))
    }

    pub fn add(&mut self, next: Next) {
        if let Some(channel) = self.chosen(next) {
            add_htlc(channel, next.msat);
        }
    }

    fn chosen(&mut self, Next { peer, msat }: Next) -> Option<&mut ChannelDetails> {
        let listed = self.listed.iter().map(|(channel, _)| channel);
        let with_peer = listed.filter(|it| it.is_channel_ready && it.counterparty.node_id == peer);
        let copies = self.copies.entry(peer).or_insert_with(|| with_peer.cloned().collect());
        let fitting = copies
            .iter_mut()
            .filter(|it| (it.next_outbound_htlc_minimum_msat..=it.next_outbound_htlc_limit_msat).contains(&msat));
        fitting.min_by_key(|it| it.next_outbound_htlc_limit_msat)
    }
}
