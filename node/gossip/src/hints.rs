//! Chooses the route hints of an invoice. A hint reveals a private channel, so an invoice has one only if payers need it.
//!
//! An invoice names up to three. It leaves one out if a public channel can take the whole amount from the rest of the
//! network, and is at least as large or was opened by us.

use std::{cmp::Reverse, collections::BTreeSet};

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::{error::Error, node::v1, scid};
use holdfast_requests::calls::parse;
use lightning::ln::channel_state::ChannelDetails;
use lightning_invoice::{RouteHint, RouteHintHop, RoutingFees};

use super::graph;
use crate::Router;

/// More would make the invoice too long for a QR code.
const MAX_HINTS: usize = 3;
/// A public channel is announced at six confirmations, and the announcement needs time to spread.
const KNOWN_DEPTH: u32 = 7;

pub fn route_hints<'a>(
    channels: impl IntoIterator<Item = &'a ChannelDetails>,
    amount_msat: Option<u64>,
    router: &Router,
    us: PublicKey,
) -> Vec<RouteHint> {
    let mut candidates: Vec<_> = channels.into_iter().filter_map(Candidate::of).collect();
    candidates.retain(|channel| !router.avoids(&channel.hop.src_node_id));
    if candidates.iter().any(|channel| !channel.is_known) {
        let graph = router.graph.read_only();
        for channel in &mut candidates {
            let share_msat = amount_msat.unwrap_or(1).min(channel.inbound_msat);
            channel.is_reachable = graph::leads_to(&graph, channel.hop.src_node_id.into(), us.into(), share_msat);
        }
    }
    choose(candidates, amount_msat)
}

pub fn parse_hop(hop: &v1::HintHop) -> Result<RouteHintHop, Error> {
    let wrong = |why: &str| Error::misuse("route_hints", why);
    let fee = |fee: i64| u32::try_from(fee).map_err(|_| wrong("a fee must be 0 to 4294967295"));
    Ok(RouteHintHop {
        src_node_id: parse::node_id(&hop.node_id)?,
        short_channel_id: scid::parse(&hop.short_channel_id).ok_or_else(|| wrong("a channel must be BLOCKxTXxOUT"))?,
        fees: RoutingFees { base_msat: fee(hop.base_fee_msat)?, proportional_millionths: fee(hop.fee_ppm)? },
        cltv_expiry_delta: hop.cltv_delta.try_into().map_err(|_| wrong("cltv_delta must be 0 to 65535"))?,
        htlc_minimum_msat: None,
        htlc_maximum_msat: None,
    })
}

/// The hint that leads through this channel, if it is ready.
pub fn through(channel: &ChannelDetails) -> Option<RouteHint> {
    Some(RouteHint(vec![Candidate::of(channel)?.hop]))
}

/// Whether payers have the channel in their graphs.
pub fn is_known(channel: &ChannelDetails) -> bool {
    channel.is_announced && channel.confirmations >= Some(KNOWN_DEPTH)
}

/// A channel through which a payment could arrive.
struct Candidate {
    hop: RouteHintHop,
    inbound_msat: u64,
    is_usable: bool,
    is_public: bool,
    /// Payers have it in their graphs.
    is_known: bool,
    /// Payers have a public way to its peer.
    is_reachable: bool,
    is_opened_by_us: bool,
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
            is_known: is_known(channel),
            is_reachable: false,
            is_opened_by_us: channel.is_outbound,
        })
    }
}

fn choose(mut candidates: Vec<Candidate>, amount_msat: Option<u64>) -> Vec<RouteHint> {
    let is_ample = |channel: &Candidate| channel.inbound_msat >= amount_msat.unwrap_or(1);
    let serves = |channel: &Candidate| is_ample(channel) && channel.is_usable && channel.is_reachable;
    let rank = |channel: &Candidate| (serves(channel), channel.is_public, channel.is_known);
    // Anybody can open a channel with us and forward nothing, so such a channel replaces no larger one.
    let weight = |channel: &Candidate| if channel.is_opened_by_us { u64::MAX } else { channel.inbound_msat };
    candidates.sort_by_key(|it| (it.inbound_msat == 0, !it.is_reachable, !it.is_usable, Reverse(it.inbound_msat)));
    let is_replaced = |channel: &Candidate| {
        candidates
            .iter()
            .any(|other| serves(other) && rank(other) > rank(channel) && weight(other) >= channel.inbound_msat)
    };
    // A peer forwards through whichever of its channels with us has room. Payers who must split need to know them all.
    let (mut hints, mut peers) = (Vec::new(), BTreeSet::new());
    for channel in &candidates {
        let peer = channel.hop.src_node_id;
        if hints.len() == MAX_HINTS {
            break;
        }
        if !channel.is_known && !peers.contains(&peer) && !is_replaced(channel) {
            hints.push(RouteHint(vec![channel.hop.clone()]));
        }
        if is_ample(channel) {
            peers.insert(peer);
        }
    }
    hints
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
        Candidate {
            hop,
            inbound_msat: inbound_sat * 1000,
            is_usable: true,
            is_public: false,
            is_known: false,
            is_reachable: true,
            is_opened_by_us: true,
        }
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
    fn the_channels_of_strangers_take_no_hint_away() {
        let theirs = |channel| Candidate { is_opened_by_us: false, ..channel };
        let dead_end = |channel| Candidate { is_reachable: false, ..theirs(channel) };
        assert_eq!(hinted([dead_end(public(1, 900)), private(2, 500)], Some(5)), [2]);
        assert_eq!(hinted([theirs(public(1, 20)), private(2, 500)], Some(5)), [2]);
        assert_eq!(hinted([Candidate { is_known: false, ..theirs(public(1, 20)) }, private(2, 500)], None), [2, 1]);
        assert_eq!(hinted([dead_end(public(1, 900)), private(2, 500), private(2, 500)], Some(700)), [2, 2]);
        let [a, b, c] = [3, 4, 5].map(|peer| dead_end(private(peer, 900)));
        assert_eq!(hinted([a, b, c, theirs(private(2, 500))], Some(5)), [2, 3, 4]);
    }

    #[test]
    fn the_largest_channels_of_three_peers_are_named() {
        let channels = [private(1, 10), private(2, 50), private(2, 40), private(3, 30), private(4, 20)];
        assert_eq!(hinted(channels, Some(5)), [2, 3, 4]);
    }
}
