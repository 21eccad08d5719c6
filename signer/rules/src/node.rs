//! The record of the node as a whole: who leads, whether signing is paused, and which certificates are revoked.

use std::collections::BTreeSet;

use holdfast_proto::identity::Identity;
use serde::{Deserialize, Serialize};

use super::{Refusal, Rule, allowance::Limits, channel::Point, quorum::policy::Policy, term::TermState};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeState {
    pub node_id: Point,
    pub network: String,
    pub term: TermState,
    pub pause: Option<Pause>,
    /// Identities whose certificates are no longer accepted.
    pub revoked: BTreeSet<String>,
    pub place: Whereabouts,
    #[serde(deserialize_with = "super::or_default")]
    pub limits: Limits,
    /// Earlier versions refuse a record with bytes after its end, so they work only while there is no policy.
    #[serde(deserialize_with = "super::or_default", skip_serializing_if = "Option::is_none")]
    pub policy: Option<Policy>,
}

/// A pause of all signing, except to recover our own funds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub by: String,
    /// Milliseconds since 1970.
    pub at_ms: u64,
}

/// Whether signers may use this copy of the guard. At most one copy is [`Whereabouts::Here`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Whereabouts {
    Here,
    /// The guard was moved, so this copy is out of date.
    MovedTo(String),
}

impl NodeState {
    pub fn new(node_id: Point, network: String) -> Self {
        let (term, revoked) = (TermState::default(), BTreeSet::new());
        Self {
            node_id,
            network,
            term,
            pause: None,
            revoked,
            place: Whereabouts::Here,
            limits: Limits::default(),
            policy: None,
        }
    }

    /// Why this copy of the guard must not be used, if it must not.
    pub fn gone(&self) -> Option<String> {
        match &self.place {
            Whereabouts::Here => None,
            Whereabouts::MovedTo(place) => Some(format!("the guard was moved to {place}")),
        }
    }

    /// `identity`, for revoked certificates.
    pub fn admit(&self, caller: &Identity) -> Result<(), Refusal> {
        match self.revoked.contains(&caller.to_string()) {
            true => Rule::Identity.refuse(format!("the certificate of {caller} was revoked")),
            false => Ok(()),
        }
    }

    /// `paused`.
    pub fn check_pause(&self) -> Result<(), Refusal> {
        match &self.pause {
            Some(pause) => Rule::Paused
                .refuse(format!("{} has paused signing: end the pause with `holdfast signer resume`", pause.by)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channel::Bytes;

    #[test]
    fn without_a_policy_the_record_is_that_of_earlier_versions() {
        let node = NodeState::new(Bytes([2; 33]), "regtest".into());
        let earlier = (&node.node_id, &node.network, &node.term, &node.pause, &node.revoked, &node.place, &node.limits);
        let stored = postcard::to_vec(&earlier).unwrap();
        assert_eq!(postcard::to_vec(&node).unwrap(), stored);
        assert_eq!(postcard::from_bytes(&stored), Ok(node));
    }
}
