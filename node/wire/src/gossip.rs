//! The three signed messages that make up the network graph (BOLT 7).

use std::collections::HashSet;

use bitcoin::{
    WScriptHash,
    hashes::{Hash, sha256d},
};
use holdfast_proto::front::v1;
use lightning::{
    ln::msgs::{ChannelAnnouncement, ChannelUpdate, NodeAnnouncement},
    routing::gossip::{NodeId, verify_channel_announcement, verify_node_announcement},
    util::ser::Writeable,
};
use secp256k1::SECP256K1;

use crate::message::{decode, encode, kind};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Gossip {
    Channel(Box<ChannelAnnouncement>),
    Policy(ChannelUpdate),
    Node(NodeAnnouncement),
}

/// The channel, policy or node that a message describes. A newer message replaces an older one about the same subject.
/// Channels sort first, because the others depend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Subject {
    Channel(u64),
    /// The channel, and which of its two nodes has set the policy: 0 or 1.
    Policy(u64, usize),
    Node(NodeId),
}

impl Gossip {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match kind::of(bytes)? {
            kind::CHANNEL_ANNOUNCEMENT => decode(bytes).map(Box::new).map(Self::Channel),
            kind::CHANNEL_UPDATE => decode(bytes).map(Self::Policy),
            kind::NODE_ANNOUNCEMENT => decode(bytes).map(Self::Node),
            _ => None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Channel(message) => encode(&**message),
            Self::Policy(message) => encode(message),
            Self::Node(message) => encode(message),
        }
    }

    pub fn subject(&self) -> Subject {
        match self {
            Self::Channel(message) => Subject::Channel(message.contents.short_channel_id),
            Self::Policy(ChannelUpdate { contents, .. }) => {
                Subject::Policy(contents.short_channel_id, usize::from(contents.channel_flags & 1))
            }
            Self::Node(message) => Subject::Node(message.contents.node_id),
        }
    }

    /// Seconds since the Unix epoch. The announcement of a channel has none.
    pub fn timestamp(&self) -> Option<u32> {
        match self {
            Self::Channel(_) => None,
            Self::Policy(message) => Some(message.contents.timestamp),
            Self::Node(message) => Some(message.contents.timestamp),
        }
    }

    /// Whether all signatures are valid. A policy does not name its author, so it needs the `nodes` of its channel.
    pub fn is_authentic(&self, nodes: Option<[NodeId; 2]>) -> bool {
        match self {
            Self::Channel(message) => verify_channel_announcement(message, SECP256K1).is_ok(),
            Self::Policy(message) => nodes
                .is_some_and(|nodes| is_signed_by(message, &nodes[usize::from(message.contents.channel_flags & 1)])),
            Self::Node(message) => verify_node_announcement(message, SECP256K1).is_ok(),
        }
    }
}

impl Subject {
    /// A channel and its two policies.
    pub fn of_channel(id: u64) -> [Self; 3] {
        [Self::Channel(id), Self::Policy(id, 0), Self::Policy(id, 1)]
    }

    /// The short channel id, unless the subject is a node.
    pub fn channel(self) -> Option<u64> {
        match self {
            Self::Channel(channel) | Self::Policy(channel, _) => Some(channel),
            Self::Node(_) => None,
        }
    }
}

/// The funding scripts that one block spends from. An announcement does not name its transaction, but the input that closes
/// a channel shows this script.
pub struct Spends<'a> {
    height: u32,
    scripts: HashSet<&'a [u8]>,
}

impl Spends<'_> {
    /// A later channel with the same script comes from a splice, and stays.
    pub fn closes(&self, channel: u64, script: &WScriptHash) -> bool {
        channel >> 40 < self.height.into() && self.scripts.contains(&script[..])
    }
}

impl<'a> From<&'a v1::Spends> for Spends<'a> {
    fn from(spends: &'a v1::Spends) -> Self {
        Self { height: spends.height, scripts: spends.scripts.iter().map(Vec::as_slice).collect() }
    }
}

/// `2 <key> <key> 2 OP_CHECKMULTISIG`. LDK's function for it needs parsed keys, which takes a hundred times as long.
pub fn funding_script(announcement: &ChannelAnnouncement) -> WScriptHash {
    let mut keys = [announcement.contents.bitcoin_key_1.as_slice(), announcement.contents.bitcoin_key_2.as_slice()];
    keys.sort_unstable();
    WScriptHash::hash(&[&[0x52, 33], keys[0], &[33], keys[1], &[0x52, 0xae]].concat())
}

pub fn is_signed_by(policy: &ChannelUpdate, node: &NodeId) -> bool {
    node.as_pubkey().is_ok_and(|key| SECP256K1.verify_ecdsa(&digest(&policy.contents), &policy.signature, &key).is_ok())
}

/// The digest that a message's signatures cover.
pub(crate) fn digest(contents: &impl Writeable) -> secp256k1::Message {
    secp256k1::Message::from_digest(sha256d::Hash::hash(&contents.encode()).to_byte_array())
}
