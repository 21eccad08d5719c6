//! Builds the blinded paths through which payers reach us, for the invoices of our offers and of refunds that we claim.
//!
//! They give a payer what a BOLT 11 invoice gives: our node if it is public, and the peers that its hints would name. LDK's
//! own paths leave out each channel that cannot take the whole amount, and may name any private peer.
//!
//! Each of those peers gets up to three paths, one for each channel, so that a payer can split a payment. A path shows
//! its channel's size, and never a balance. Without a public channel, no path reveals our node id. Three things remain:
//!
//! - A payer can still learn that id by making the node dial them.
//! - A further peer appears only when the amount exceeds what the other channels can receive, so a payer who tries many
//!   amounts can find that threshold.
//! - A direct peer of a private node can pay through its own channel only if a path begins at it. Others need a BOLT 11
//!   invoice.

use std::{cmp::Reverse, collections::BTreeSet};

use bitcoin::secp256k1::PublicKey;
use lightning::{
    blinded_path::payment::{ForwardTlvs, PaymentConstraints, PaymentForwardNode, PaymentRelay},
    ln::channel_state::ChannelDetails,
    types::features::BlindedHopFeatures,
};

use super::{
    graph,
    hints::{is_known, route_hints},
};
use crate::Router;

/// Keeps an invoice small. A peer forwards through whichever of its channels with us has room, named or not.
const MAX_PATHS_OF_PEER: usize = 3;

/// Returns the hops before our node, for each path. An empty list is a path that begins at our node.
///
/// `max_cltv_expiry` is the latest expiry that we accept.
pub fn hops_to_us(
    channels: &[ChannelDetails],
    amount_msat: Option<u64>,
    max_cltv_expiry: u32,
    router: &Router,
    us: PublicKey,
) -> Vec<Vec<PaymentForwardNode>> {
    // After a takeover, the graph may still lack our channels.
    let is_public = channels.iter().any(is_known) || graph::knows(&router.graph.read_only(), &us);
    // Hints leave out a channel that is too empty for the amount, and a payer can try any amount. So the peers of an invoice
    // without an amount are always there.
    let hints = [None, amount_msat].map(|amount_msat| route_hints(channels, amount_msat, router, us)).concat();
    let peers: BTreeSet<_> = hints.iter().flat_map(|hint| &hint.0).map(|hop| hop.src_node_id).collect();

    // Payers see the paths' order, number and limits. So those of one peer depend on no balance.
    let mut channels: Vec<_> = channels.iter().collect();
    channels.sort_by_key(|channel| (Reverse(channel.channel_value_satoshis), channel.channel_id));
    let through_peers = peers.iter().flat_map(|peer| {
        let common = channels.iter().filter(|channel| channel.counterparty.node_id == *peer);
        common.filter_map(|channel| hop(channel, max_cltv_expiry)).take(MAX_PATHS_OF_PEER)
    });
    is_public.then(Vec::new).into_iter().chain(through_peers.map(|hop| vec![hop])).collect()
}

/// The hop from the channel's peer to us, if the peer forwards blinded payments and has told us its fees.
fn hop(channel: &ChannelDetails, max_cltv_expiry: u32) -> Option<PaymentForwardNode> {
    let peer = &channel.counterparty;
    let policy = peer.forwarding_info.as_ref().filter(|_| peer.features.supports_route_blinding())?;
    // LDK rounds the blocks up to a common number, and has none above 216.
    let payment_relay = PaymentRelay::try_from(policy.clone()).unwrap_or(PaymentRelay {
        cltv_expiry_delta: policy.cltv_expiry_delta,
        fee_proportional_millionths: policy.fee_proportional_millionths,
        fee_base_msat: policy.fee_base_msat,
    });
    let tlvs = ForwardTlvs {
        short_channel_id: channel.get_inbound_payment_scid()?,
        payment_constraints: PaymentConstraints {
            max_cltv_expiry: max_cltv_expiry.saturating_add(payment_relay.cltv_expiry_delta.into()),
            htlc_minimum_msat: channel.inbound_htlc_minimum_msat.unwrap_or(0),
        },
        payment_relay,
        features: BlindedHopFeatures::empty(),
        next_blinding_override: None,
    };
    let htlc_maximum_msat = channel.inbound_htlc_maximum_msat.unwrap_or(u64::MAX);
    Some(PaymentForwardNode { tlvs, node_id: peer.node_id, htlc_maximum_msat })
}
