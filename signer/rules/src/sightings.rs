//! A channel's on-chain events.

use bitcoin::{OutPoint, hashes::Hash};
use serde::{Deserialize, Serialize};

use crate::{
    Refusal, Rule,
    bytes::{Bytes, Digest, TxId},
    ledger::{FundingSpend, Listed},
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sightings {
    /// The height of the block with the funding output.
    pub funded: Option<u32>,
    /// The height of the block in which the funding output was spent, and the transaction.
    pub spent: Option<(u32, TxId)>,
    /// Which commitment this transaction is. `None` for a cooperative close or a breach.
    pub(super) on_chain: Option<FundingSpend>,
    /// Its outputs that somebody has to claim in time.
    pub(super) outputs: Vec<Output>,
    /// Unused. Records of earlier versions list the transactions that were signed to take back HTLCs.
    pub(super) timeouts: Vec<(TxId, Digest)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Output {
    pub(super) index: u32,
    /// `None` if we should take the output to punish the peer.
    pub(super) htlc: Option<Listed>,
    pub(super) fate: Fate,
}

/// What became of an output, and at which height. The first two are stored like the `Option` of earlier versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Fate {
    Unspent,
    /// We have claimed the HTLC. After a breach: nothing is left to punish.
    Ours(u32),
    /// The peer has claimed the HTLC.
    Theirs(u32),
    /// The HTLC is too small for an output, so nobody gets it.
    Trimmed(u32),
    /// After a breach, the peer has moved an HTLC to this output of a second-level transaction. We can take that too.
    Moved {
        height: u32,
        to: (TxId, u32),
        spent: Option<u32>,
    },
}

impl Fate {
    /// The height at which the output was dealt with.
    pub(super) fn ended(self) -> Option<u32> {
        match self {
            Self::Unspent => None,
            Self::Ours(height) | Self::Theirs(height) | Self::Trimmed(height) => Some(height),
            Self::Moved { spent, .. } => spent,
        }
    }

    /// Its fate without the blocks from `first` on.
    pub(super) fn before(self, first: u32) -> Self {
        match self {
            Self::Ours(height) | Self::Theirs(height) | Self::Moved { height, .. } if height >= first => Self::Unspent,
            Self::Moved { height, to, spent } => Self::Moved { height, to, spent: spent.filter(|at| *at < first) },
            fate => fate,
        }
    }
}

impl Sightings {
    /// Whether blocks have our claims of all incoming HTLCs of this payment, even if they are not final yet.
    pub fn has_claimed(&self, payment: &Digest) -> bool {
        let is_incoming = |output: &&Output| output.htlc.is_some_and(|htlc| !htlc.outgoing && htlc.hash == *payment);
        let mut incoming = self.outputs.iter().filter(is_incoming).peekable();
        incoming.peek().is_some() && incoming.all(|output| matches!(output.fate, Fate::Ours(_)))
    }

    /// `funding-spent`. LDK may ask for another commitment before it sees the one on the chain. Nobody gains by that:
    /// as long as the ledger has the one on the chain, HTLCs that are not in it cover nothing.
    pub(crate) fn check_unspent(&self, next: FundingSpend) -> Result<(), Refusal> {
        match self.spent {
            Some((height, _)) if self.on_chain.is_none_or(|on_chain| on_chain.is_shared_with(next)) => {
                Rule::FundingSpent.refuse(format!("the funding output was spent in block {height}"))
            }
            _ => Ok(()),
        }
    }

    /// Whether this commitment is on the chain.
    pub fn is_spent_by(&self, commitment: FundingSpend) -> bool {
        self.on_chain == Some(commitment)
    }

    /// Whether this commitment is on the chain, and nothing is left to watch in this output of it.
    pub fn has_forgotten(&self, commitment: FundingSpend, index: u32) -> bool {
        self.is_spent_by(commitment) && self.outputs.iter().all(|output| output.index != index)
    }

    /// The height of the block with this output, if it is one of the close, or one that an HTLC of a breach was moved to.
    pub fn created_at(&self, coin: OutPoint) -> Option<u32> {
        let txid = Bytes(coin.txid.to_byte_array());
        let moved = self.outputs.iter().find_map(|output| match output.fate {
            Fate::Moved { height, to, .. } if to == (txid, coin.vout) => Some(height),
            _ => None,
        });
        moved.or(self.spent.filter(|(_, closing)| *closing == txid).map(|(height, _)| height))
    }

    /// While an output of a breach is unspent: the height from which the peer waits for the first of them.
    pub fn unpunished(&self) -> Option<u32> {
        let (closed, _) = self.spent?;
        let since = |output: &Output| match output.fate {
            Fate::Unspent if output.htlc.is_none() => Some(closed),
            Fate::Moved { height, spent: None, .. } => Some(height),
            _ => None,
        };
        self.outputs.iter().filter_map(since).min()
    }
}
