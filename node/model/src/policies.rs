//! The policies for channels and routes, which the configuration sets and `holdfast-lightning` applies.

use std::{collections::BTreeSet, num::NonZeroU32};

use bitcoin::secp256k1::PublicKey;
use serde::{Deserialize, Deserializer, de::Error as _};

/// The section `[channels]` of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Acceptance {
    pub min_capacity_sat: u64,
    pub max_capacity_sat: u64,
    /// The limit for all channels, including those that we open.
    pub max_channels: u32,
    /// The limit for all channels with one peer.
    pub max_channels_per_peer: u32,
    /// How much a peer may push to us when it opens a channel, in satoshi.
    pub max_push_sat: u64,
    /// How many channels of peers are accepted in an hour.
    pub max_opens_per_hour: u32,
    /// How many channels of one peer are accepted in an hour.
    pub max_opens_per_hour_per_peer: u32,
    /// How many HTLCs the peer of a new channel may offer at a time.
    pub max_htlcs: u16,
    /// The share of a channel's HTLC slots and liquidity that forwards may take, in each direction.
    pub max_forward_percent: u8,
    pub accept_announced: bool,
    pub accept_unannounced: bool,
    /// Whether to accept channels while no program screens them.
    pub accept_unscreened: bool,
    /// The peers that may open channels. If it is empty, every peer may.
    #[serde(deserialize_with = "node_ids")]
    pub allowed_peers: BTreeSet<PublicKey>,
    /// Peers whose channels are used before they confirm. These peers could double-spend the funding output, and are
    /// trusted not to. They also count as allowed.
    #[serde(deserialize_with = "node_ids")]
    pub zero_conf_peers: BTreeSet<PublicKey>,
    /// Peers that may pay us their whole balance, even if an old commitment would burn it as fees. These peers are trusted
    /// not to publish one. That gives them no other right.
    #[serde(deserialize_with = "node_ids")]
    pub burn_exempt_peers: BTreeSet<PublicKey>,
}

impl Acceptance {
    /// Reads the section and checks it.
    pub fn checked<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let read = Self::deserialize(deserializer)?;
        let Self { min_capacity_sat: min, max_capacity_sat: max, .. } = read;
        if min > max {
            return Err(D::Error::custom(format!("min_capacity_sat = {min} is more than max_capacity_sat = {max}")));
        }
        let limits =
            [("max_htlcs", read.max_htlcs, 483), ("max_forward_percent", read.max_forward_percent.into(), 100)];
        match limits.into_iter().find(|(_, value, most)| !(1..=*most).contains(value)) {
            Some((name, value, most)) => Err(D::Error::custom(format!("{name} must be from 1 to {most}, is {value}"))),
            None => Ok(read),
        }
    }
}

impl Default for Acceptance {
    fn default() -> Self {
        Self {
            min_capacity_sat: 20_000,
            max_capacity_sat: 1_000_000_000,
            max_channels: 1000,
            max_channels_per_peer: 100,
            max_push_sat: 0,
            max_opens_per_hour: 60,
            max_opens_per_hour_per_peer: 10,
            max_htlcs: 64,
            max_forward_percent: 80,
            accept_announced: true,
            accept_unannounced: true,
            accept_unscreened: true,
            allowed_peers: BTreeSet::new(),
            zero_conf_peers: BTreeSet::new(),
            burn_exempt_peers: BTreeSet::new(),
        }
    }
}

/// The section `[routing]` of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RoutingPolicy {
    /// The node does not pay these, route its payments through them, or begin channels with them.
    #[serde(deserialize_with = "node_ids")]
    pub avoid_nodes: BTreeSet<PublicKey>,
    /// How many HTLCs may probe the ways to frequent payees in an hour.
    pub probes_per_hour: u16,
    pub max_probe_sat: NonZeroU32,
}

impl Default for RoutingPolicy {
    fn default() -> Self {
        let max_probe_sat = const { NonZeroU32::new(100_000).unwrap() };
        Self { avoid_nodes: BTreeSet::new(), probes_per_hour: 0, max_probe_sat }
    }
}

fn node_ids<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeSet<PublicKey>, D::Error> {
    let parse = |text: String| {
        text.parse().map_err(|_| D::Error::custom(format!("`{text}` is not a node id, which is 66 hex digits")))
    };
    Vec::<String>::deserialize(deserializer)?.into_iter().map(parse).collect()
}

/// What the reserve is meant to cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReservePolicy {
    pub fee_rate_sat_per_vb: u32,
    pub htlcs_per_channel: u32,
    /// A fixed amount for each channel, instead of the one that follows from the other two.
    pub per_channel_sat: Option<u64>,
}
