//! Decides which channels peers may open with us. Plain functions over plain data.

use std::fmt;

use bitcoin::secp256k1::PublicKey;
pub use holdfast_model::Acceptance;
use holdfast_proto::signer::v1::Loss;
use lightning::types::features::ChannelTypeFeatures;

use crate::precautions::Missing;

/// A channel that a peer wants to open.
#[derive(Clone, Debug)]
pub struct ChannelRequest {
    pub peer: PublicKey,
    pub capacity_sat: u64,
    /// How much the peer gives us at the opening.
    pub push_msat: u64,
    pub is_announced: bool,
    pub kind: ChannelTypeFeatures,
}

/// The node's channels and funds when the request arrives.
#[derive(Clone, Copy, Debug)]
pub struct Holdings {
    pub channels: usize,
    pub channels_with_peer: usize,
    /// How much the on-chain wallet can spend.
    pub spendable_sat: u64,
    /// The reserve that the wallet would need if the channel were accepted.
    pub reserve_sat: u64,
}

/// How an accepted channel becomes usable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmations {
    Awaited,
    /// The channel may be used at once.
    Zero,
}

/// Why a channel is refused. `Display` is for our log, [`Refusal::told`] for the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Kind,
    Stranger,
    Avoided,
    Behind,
    Unprepared(Missing),
    Unscreened,
    TakenId,
    ZeroConf,
    TooSmall { capacity_sat: u64, min_sat: u64 },
    TooLarge { capacity_sat: u64, max_sat: u64 },
    Push { push_msat: u64, max_sat: u64 },
    Announced,
    Unannounced,
    FeeRate { max_sat_per_vb: u32 },
    TooMany { max: u32 },
    TooManyWithPeer { max: u32 },
    TooOften { max: u32 },
    TooOftenByPeer { max: u32 },
    Reserve { spendable_sat: u64, reserve_sat: u64 },
    Bound { room_sat: u64 },
    Places { needed: u64, free: u64 },
}

/// Whether a channel is accepted, and whether it may be used before it confirms.
pub fn decide(policy: &Acceptance, request: &ChannelRequest, holdings: &Holdings) -> Result<Confirmations, Refusal> {
    let ChannelRequest { peer, capacity_sat, push_msat, is_announced, ref kind } = *request;
    let anchors = kind.requires_anchors_zero_fee_htlc_tx();
    if !anchors && !kind.requires_static_remote_key() {
        return Err(Refusal::Kind);
    }
    let trusted = policy.zero_conf_peers.contains(&peer);
    if !policy.allowed_peers.is_empty() && !policy.allowed_peers.contains(&peer) && !trusted {
        return Err(Refusal::Stranger);
    }
    if kind.requires_zero_conf() && !trusted {
        return Err(Refusal::ZeroConf);
    }
    if capacity_sat < policy.min_capacity_sat {
        return Err(Refusal::TooSmall { capacity_sat, min_sat: policy.min_capacity_sat });
    }
    if capacity_sat > policy.max_capacity_sat {
        return Err(Refusal::TooLarge { capacity_sat, max_sat: policy.max_capacity_sat });
    }
    // If the funding never confirms, the pushed money does not exist, but makes LDK keep the monitor forever.
    if push_msat > policy.max_push_sat.saturating_mul(1000) && !trusted {
        return Err(Refusal::Push { push_msat, max_sat: policy.max_push_sat });
    }
    match is_announced {
        true if !policy.accept_announced => return Err(Refusal::Announced),
        false if !policy.accept_unannounced => return Err(Refusal::Unannounced),
        _ => {}
    }
    if holdings.channels >= policy.max_channels as usize {
        return Err(Refusal::TooMany { max: policy.max_channels });
    }
    if holdings.channels_with_peer >= policy.max_channels_per_peer as usize {
        return Err(Refusal::TooManyWithPeer { max: policy.max_channels_per_peer });
    }
    let Holdings { spendable_sat, reserve_sat, .. } = *holdings;
    if anchors && spendable_sat < reserve_sat {
        return Err(Refusal::Reserve { spendable_sat, reserve_sat });
    }
    Ok(if trusted { Confirmations::Zero } else { Confirmations::Awaited })
}

/// Whether the signers take a channel without anchors that has this capacity.
pub(crate) fn check_bound(loss: &Loss, capacity_sat: u64) -> Result<(), Refusal> {
    match loss.channel_room_sat {
        Some(room_sat) if capacity_sat > room_sat => Err(Refusal::Bound { room_sat }),
        _ => Ok(()),
    }
}

impl Refusal {
    /// The reason for the peer: it says what to change, but nothing about the node's funds.
    pub fn told(&self) -> String {
        match self {
            Self::Kind => "only channels of the types static-remote-key and anchors are accepted".into(),
            Self::Stranger | Self::Avoided => "channels are accepted from known peers only".into(),
            Self::Behind | Self::Unprepared(_) | Self::Unscreened => "this node takes no channels now".into(),
            Self::TakenId => "the temporary channel id is in use".into(),
            Self::ZeroConf => "channels that need no confirmation are accepted from trusted peers only".into(),
            Self::TooSmall { min_sat, .. } => format!("channels of less than {min_sat}sat are not accepted"),
            Self::TooLarge { max_sat, .. } => format!("channels of more than {max_sat}sat are not accepted"),
            Self::Push { max_sat: 0, .. } => "channels that push money to us are not accepted".into(),
            Self::Push { max_sat, .. } => format!("channels that push more than {max_sat}sat to us are not accepted"),
            Self::Announced => "announced channels are not accepted".into(),
            Self::Unannounced => "unannounced channels are not accepted".into(),
            Self::Bound { room_sat: 0 } => "channels without anchors are not accepted".into(),
            Self::FeeRate { max_sat_per_vb } => format!("fee rates above {max_sat_per_vb} sat/vB are not accepted"),
            Self::TooMany { .. } => "no more channels are accepted".into(),
            Self::TooManyWithPeer { max } => format!("no more than {max} channels with one peer are accepted"),
            Self::TooOften { .. } | Self::Places { .. } => "no more channels are accepted at present".into(),
            Self::Bound { .. } => "channels of this size are accepted only with anchors".into(),
            Self::TooOftenByPeer { max } => format!("no more than {max} channels of one peer are accepted in an hour"),
            Self::Reserve { .. } => "no more channels with anchors are accepted at present".into(),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kind => f.write_str("its type is neither static-remote-key nor anchors"),
            Self::Avoided => f.write_str("the peer is blocked, or in routing.avoid_nodes"),
            Self::Behind => f.write_str("the database has lost commits"),
            Self::Unprepared(missing) => write!(f, "{missing}"),
            Self::Unscreened => f.write_str("no screener is connected, and channels.accept_unscreened is false"),
            Self::TakenId => f.write_str("its temporary id is that of another channel"),
            Self::Stranger => f.write_str("the peer is not in channels.allowed_peers"),
            Self::ZeroConf => {
                f.write_str("it would be used before it is confirmed, and the peer is not in channels.zero_conf_peers")
            }
            Self::TooSmall { capacity_sat, min_sat } => {
                write!(f, "{capacity_sat}sat is less than channels.min_capacity_sat = {min_sat}")
            }
            Self::TooLarge { capacity_sat, max_sat } => {
                write!(f, "{capacity_sat}sat is more than channels.max_capacity_sat = {max_sat}")
            }
            Self::Push { push_msat, max_sat } => {
                write!(f, "it pushes {push_msat}msat, which is more than channels.max_push_sat = {max_sat}")
            }
            Self::Announced => f.write_str("it is announced, and channels.accept_announced is false"),
            Self::Unannounced => f.write_str("it is not announced, and channels.accept_unannounced is false"),
            Self::FeeRate { max_sat_per_vb } => {
                write!(f, "its fee rate is above {max_sat_per_vb} sat/vB, and far above the market's")
            }
            Self::TooMany { max } => write!(f, "the node already has channels.max_channels = {max}"),
            Self::TooManyWithPeer { max } => {
                write!(f, "the peer already has channels.max_channels_per_peer = {max}")
            }
            Self::TooOften { max } => {
                write!(f, "peers have opened channels.max_opens_per_hour = {max} in the last hour")
            }
            Self::TooOftenByPeer { max } => {
                write!(f, "the peer has opened channels.max_opens_per_hour_per_peer = {max} in the last hour")
            }
            Self::Bound { room_sat } => {
                write!(
                    f,
                    "it has no anchors, and the signers' daily loss limit allows only {room_sat}sat in such a channel"
                )
            }
            Self::Places { needed, free } => {
                write!(f, "it needs {needed} of the signers' rules.channel_places, and {free} are free for this peer")
            }
            Self::Reserve { spendable_sat, reserve_sat } => write!(
                f,
                "the wallet can spend {spendable_sat}sat, but would have to reserve {reserve_sat}sat for closes"
            ),
        }
    }
}

#[cfg(test)]
mod tests;
