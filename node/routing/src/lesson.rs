//! Says what each failure teaches. A node can only discredit itself and its own channels, and a payee cannot discredit
//! others with its hints.

use lightning::routing::{gossip::RoutingFees, router::Path};

use crate::{
    failure::{self, Failure},
    map::{Link, Policy},
};

/// Concerns the node that has reported the failure, or its outgoing channel. All links before it have carried the HTLC.
pub enum Lesson {
    /// The route works.
    Arrived,
    /// The channel may carry less.
    TooMuch,
    /// The channel may carry it on these terms.
    Policy(Policy),
    /// The channel carries nothing. `may_return` if that may last only for a restart.
    Channel { may_return: bool },
    /// The node forwards nothing.
    Node { may_return: bool },
    /// The channel has failed, but the payee may have caused that. Other payments learn nothing.
    Doubtful,
}

impl Lesson {
    pub fn of(failure: &Failure, path: &Path, links: &[(Link, u64)]) -> Self {
        let Some(&(_, amount_msat)) = links.get(failure.hop) else {
            return match failure.code {
                failure::TEMPORARY_NODE_FAILURE => Self::Node { may_return: true },
                code if code == failure::MPP_TIMEOUT || code & failure::PERMANENT != 0 => Self::Arrived,
                _ => Self::Doubtful,
            };
        };
        // A blinded path gives one code for every reason.
        if failure.hop + 1 == path.hops.len() {
            return Self::TooMuch;
        }
        let (fee_msat, blocks) = (path.hops[failure.hop].fee_msat, path.hops[failure.hop].cltv_expiry_delta);
        let explains = |policy: &Policy| {
            policy.fee_msat(amount_msat).is_none_or(|asked| asked > fee_msat)
                || u32::from(policy.cltv_delta) > blocks
                || !(policy.min_msat..=policy.max_msat).contains(&amount_msat)
        };
        if let Some(policy) = failure.policy.filter(explains) {
            return Self::Policy(policy);
        }
        // LDK's nodes send no policy, and LND's leave out the fee of the incoming channel.
        let guess = |fee_msat: u64, blocks: u32| {
            let fees = RoutingFees { base_msat: fee_msat.try_into().unwrap_or(u32::MAX), proportional_millionths: 0 };
            Self::Policy(Policy { fees, cltv_delta: blocks.try_into().unwrap_or(u16::MAX), ..Policy::FREE })
        };
        match failure.code {
            failure::TEMPORARY_CHANNEL_FAILURE => Self::TooMuch,
            failure::FEE_INSUFFICIENT => guess(2 * fee_msat + 1000 + amount_msat / 10_000, blocks),
            failure::INCORRECT_CLTV_EXPIRY => guess(fee_msat, 2 * blocks + 40),
            // BOLT 4 calls the first one permanent, but LND sends it whenever the next node is offline.
            failure::UNKNOWN_NEXT_PEER | failure::CHANNEL_DISABLED | failure::EXPIRY_TOO_SOON => {
                Self::Channel { may_return: true }
            }
            failure::PERMANENT_CHANNEL_FAILURE
            | failure::REQUIRED_CHANNEL_FEATURE_MISSING
            | failure::AMOUNT_BELOW_MINIMUM => Self::Channel { may_return: false },
            code if code == failure::EXPIRY_TOO_FAR || code & failure::BAD_ONION != 0 => Self::Doubtful,
            code => Self::Node { may_return: code == failure::TEMPORARY_NODE_FAILURE },
        }
    }
}
