//! The things that can crash a leader, and that the next one can do without.

use std::{fmt, str::FromStr, sync::Arc};

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::PublicKey,
};
use hex::FromHex;
use holdfast_proto::Message;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Suspect {
    Peer(PublicKey),
    /// All peers without a confirmed channel, because a new identity costs them nothing.
    Strangers,
    /// Of all peers, because those only pass them on.
    OnionMessages,
    /// An outgoing payment by its id, or an incoming one by its hash.
    Payment([u8; 32]),
    /// The bookkeeping for a channel's events. Its defence on the chain does not depend on that.
    Channel([u8; 32]),
    /// A call of the API by the hash of its content. Clients repeat it with each new leader.
    Request([u8; 32]),
    /// A background loop.
    Task(Arc<str>),
    /// The cause is unknown.
    All,
}

impl Suspect {
    /// Clear what a client changes when it repeats the call, such as the time that it still waits.
    pub fn request(request: &impl Message) -> Self {
        Self::Request(sha256::Hash::hash(&request.encode_to_vec()).to_byte_array())
    }

    pub(super) fn is_peer(&self) -> bool {
        matches!(self, Self::Peer(_) | Self::Strangers)
    }

    /// Whether its work can end in a crash later, or on another thread.
    pub(super) fn has_later_effects(&self) -> bool {
        !matches!(self, Self::OnionMessages | Self::Task(_) | Self::All)
    }
}

impl fmt::Display for Suspect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(id) => write!(f, "peer:{id}"),
            Self::Strangers => f.write_str("strangers"),
            Self::OnionMessages => f.write_str("onion-messages"),
            Self::Payment(id) => write!(f, "payment:{}", hex::encode(id)),
            Self::Channel(id) => write!(f, "channel:{}", hex::encode(id)),
            Self::Request(hash) => write!(f, "request:{}", hex::encode(hash)),
            Self::Task(name) => write!(f, "task:{name}"),
            Self::All => f.write_str("all"),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("`{0}` is neither `all` nor a name like those that `holdfast quarantine list` shows")]
pub struct UnknownName(String);

impl FromStr for Suspect {
    type Err = UnknownName;

    fn from_str(text: &str) -> Result<Self, UnknownName> {
        let id = |digits: &str| <[u8; 32]>::from_hex(digits).ok();
        let parsed = match text.split_once(':').unwrap_or((text, "")) {
            ("peer", node_id) => node_id.parse().ok().map(Self::Peer),
            ("strangers", "") => Some(Self::Strangers),
            ("onion-messages", "") => Some(Self::OnionMessages),
            ("payment", digits) => id(digits).map(Self::Payment),
            ("channel", digits) => id(digits).map(Self::Channel),
            ("request", digits) => id(digits).map(Self::Request),
            ("task", name) if !name.is_empty() => Some(Self::Task(name.into())),
            ("all", "") => Some(Self::All),
            _ => None,
        };
        parsed.ok_or_else(|| UnknownName(text.to_owned()))
    }
}

impl From<Suspect> for String {
    fn from(suspect: Suspect) -> Self {
        suspect.to_string()
    }
}

impl TryFrom<String> for Suspect {
    type Error = UnknownName;

    fn try_from(text: String) -> Result<Self, UnknownName> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::node::v1;

    use super::*;

    #[test]
    fn a_repeated_request_with_custom_records_is_the_same_suspect() {
        let keysend = || {
            let custom_records = (65_536..65_556).map(|kind| (kind.to_string(), "00".to_owned())).collect();
            Suspect::request(&v1::SendKeysendRequest { custom_records, ..Default::default() })
        };
        assert_eq!(keysend(), keysend());
    }

    #[test]
    fn each_name_reads_back_and_a_wrong_one_is_refused() {
        let peer = Suspect::Peer(PublicKey::from_slice(&[2; 33]).unwrap());
        let ids = [Suspect::Payment, Suspect::Channel, Suspect::Request].map(|kind| kind([7; 32]));
        let others = [peer, Suspect::Strangers, Suspect::OnionMessages, Suspect::Task("gossip".into()), Suspect::All];
        for suspect in ids.into_iter().chain(others) {
            assert_eq!(suspect.to_string().parse::<Suspect>().unwrap(), suspect);
        }
        for wrong in ["", "peer", "peer:02", "payment:zz", "task:", "all:1"] {
            assert!(wrong.parse::<Suspect>().is_err(), "{wrong}");
        }
    }
}
