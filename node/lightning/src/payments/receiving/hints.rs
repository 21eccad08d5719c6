//! Chooses the route hints of an invoice. A hint reveals a private channel, so an invoice has one only if payers need it.

use std::{cmp::Reverse, collections::BTreeSet};

use lightning::ln::channel_state::ChannelDetails;
use lightning_invoice::{RouteHint, RouteHintHop, RoutingFees};

/// More would make the invoice too long for a QR code.
const MAX_HINTS: usize = 3;
/// A public channel is announced at six confirmations, and the announcement needs time to spread.
const KNOWN_DEPTH: u32 = 7;

pub fn route_hints(channels: &[ChannelDetails], amount_msat: Option<u64>) -> Vec<RouteHint> {
    choose(channels.iter().filter_map(Candidate::of).collect(), amount_msat)
}

/// The hint that leads through this channel, if it is ready.
pub fn through(channel: &ChannelDetails) -> Option<RouteHint> {
    Some(RouteHint(vec![Candidate::of(channel)?.hop]))
}

/// A channel through which a payment could arrive.
struct Candidate {
    hop: RouteHintHop,
    inbound_msat: u64,
    is_usable: bool,
    is_public: bool,
    /// Payers have it in their graphs.
    is_known: bool,
}

impl Candidate {
    fn of(channel: &ChannelDetails) -> Option<Self> {
        let policy = channel.counterparty.forwarding_info.as_ref().filter(|_| channel.is_channel_ready)?;
        let hop = RouteHintHop {
            src_node_id: channel.counterparty.node_id,
            short_channel_id: channel.get_inbound_payment_scid()?,
            fees: RoutingFees {
                base_msat: policy.fee_base_msat,
                proportional_millionths: policy.fee_proportional_millionths,
            },
            cltv_expiry_delta: policy.cltv_expiry_delta,
            htlc_minimum_msat: channel.inbound_htlc_minimum_msat,
            htlc_maximum_msat: channel.inbound_htlc_maximum_msat,
        };
        Some(Self {
            hop,
            inbound_msat: channel.inbound_capacity_msat,
            is_usable: channel.is_usable,
            is_public: channel.is_announced,
            is_known: channel.is_announced && channel.confirmations >= Some(KNOWN_DEPTH),
        })
    }
}

fn choose(mut candidates: Vec<Candidate>, amount_msat: Option<u64>) -> Vec<RouteHint> {
    // If no channel can take the whole amount, payers must split it, and need the largest channels.
    if prefer(&mut candidates, |channel| channel.inbound_msat >= amount_msat.unwrap_or(1)) {
        prefer(&mut candidates, |channel| channel.is_usable);
        prefer(&mut candidates, |channel| channel.is_public);
        prefer(&mut candidates, |channel| channel.is_known);
    }
    candidates.sort_by_key(|channel| (!channel.is_usable, Reverse(channel.inbound_msat)));
    // A peer forwards through whichever of its channels with us has room.
    let mut peers = BTreeSet::new();
    candidates.retain(|channel| !channel.is_known && peers.insert(channel.hop.src_node_id));
    candidates.into_iter().take(MAX_HINTS).map(|channel| RouteHint(vec![channel.hop])).collect()
}

/// Keeps only the better candidates, if there are any. Returns whether there are.
fn prefer(candidates: &mut Vec<Candidate>, is_better: impl Fn(&Candidate) -> bool) -> bool {
    let any = candidates.iter().any(&is_better);
    if any {
        candidates.retain(is_better);
    }
    any
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};

    use super::*;

    /// The channel's short id is its peer's number.
    fn private(peer: u8, inbound_sat: u64) -> Candidate {
        let hop = RouteHintHop {
            src_node_id: SecretKey::from_slice(&[peer; 32]).unwrap().public_key(&Secp256k1::new()),
            short_channel_id: peer.into(),
            fees: RoutingFees { base_msat: 0, proportional_millionths: 0 },
            cltv_expiry_delta: 72,
            htlc_minimum_msat: None,
            htlc_maximum_msat: None,
        };
        Candidate { hop, inbound_msat: inbound_sat * 1000, is_usable: true, is_public: false, is_known: false }
    }

    fn public(peer: u8, inbound_sat: u64) -> Candidate {
        Candidate { is_public: true, is_known: true, ..private(peer, inbound_sat) }
    }

    fn hinted<const N: usize>(candidates: [Candidate; N], amount_sat: Option<u64>) -> Vec<u64> {
        let hints = choose(candidates.into(), amount_sat.map(|sat| sat * 1000));
        hints.iter().map(|hint| hint.0[0].short_channel_id).collect()
    }

    #[test]
    fn a_private_channel_is_revealed_only_if_no_public_one_can_take_the_payment() {
        let both = || [public(1, 193_000), private(2, 402_000)];
        assert_eq!(hinted(both(), Some(193_000)), [0; 0]);
        assert_eq!(hinted(both(), None), [0; 0]);
        assert_eq!(hinted(both(), Some(300_000)), [2]);
        assert_eq!(hinted(both(), Some(500_000)), [2], "payers need both channels");
        assert_eq!(hinted([public(1, 0), private(2, 5)], None), [2]);
        assert_eq!(hinted([Candidate { is_usable: false, ..public(1, 9) }, private(2, 9)], Some(5)), [2]);
        assert_eq!(hinted([Candidate { is_known: false, ..public(1, 9) }, private(2, 9)], Some(5)), [1]);
    }

    #[test]
    fn the_largest_channels_of_three_peers_are_named() {
        let channels = [private(1, 10), private(2, 50), private(2, 40), private(3, 30), private(4, 20)];
        assert_eq!(hinted(channels, Some(5)), [2, 3, 4]);
    }
}
