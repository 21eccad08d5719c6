//! Says why a payment finds no route, and what would help.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The rows of failed payments store it by these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Obstacle {
    NoChannel,
    Balance {
        sendable_msat: u64,
    },
    /// A channel has the money, but takes no further HTLC.
    Slots,
    /// A channel has the money, but the peer that funded it cannot pay the commitment's fee for another HTLC.
    FunderDrained,
    FeeLimit {
        fee_msat: u64,
    },
    ExpiryLimit {
        blocks: u32,
    },
    HopLimit {
        hops: usize,
    },
    OnionSize {
        hops: usize,
    },
    PartLimit {
        parts: usize,
    },
    Avoided,
    /// `is_recent` if the node may only be restarting.
    Offline {
        is_recent: bool,
    },
    Liquidity,
    UnknownPayee,
    Unreachable,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoChannel => write!(f, "the node has no usable channel: open one, or connect its peer"),
            Self::Balance { sendable_msat } => write!(
                f,
                "the node can send {sendable_msat}msat now, and too little of it towards the payee for the amount and \
                 its fees: open a channel, or rebalance. A peer may also limit the size of your HTLCs"
            ),
            Self::Slots => write!(
                f,
                "the channels that have the money already carry as many payments as they may: try again when those \
                 have ended, or open another channel"
            ),
            Self::FunderDrained => write!(
                f,
                "a channel has the money, but the peer that opened it has too little left to pay the fee for another \
                 payment: wait until fees fall, or close the channel"
            ),
            Self::FeeLimit { fee_msat } => write!(f, "the cheapest route costs {fee_msat}msat: raise the fee limit"),
            Self::ExpiryLimit { blocks } => write!(
                f,
                "the route may lock the funds for {blocks} blocks: raise that limit, or ask the payee for a shorter \
                 final expiry"
            ),
            Self::HopLimit { hops } => write!(f, "the route needs {hops} hops: allow more"),
            Self::OnionSize { hops } => write!(
                f,
                "the onion has no room for the {hops} hops of the route: send shorter custom records, or ask the payee \
                 for less metadata or shorter blinded paths"
            ),
            Self::PartLimit { parts } => write!(f, "the route needs {parts} parts: allow more, and pay an invoice"),
            Self::Avoided => {
                write!(f, "the blocklist or `routing.avoid_nodes` has the payee, or a node on every route")
            }
            Self::Offline { .. } => write!(f, "the payee or a node on the way to it is offline: try again later"),
            Self::Liquidity => write!(
                f,
                "the channels towards the payee cannot carry this amount, or it is offline: pay less, try again later, \
                 or open a channel closer to the payee"
            ),
            Self::UnknownPayee => {
                write!(
                    f,
                    "no usable channel of the graph leads to the payee: reconnect offline peers, or ask for route hints"
                )
            }
            Self::Unreachable => write!(f, "no working route leads to the payee: open a channel closer to it"),
        }
    }
}
