//! A channel's on-chain events.

use serde::{Deserialize, Serialize};

use crate::rules::{
    Refusal, Rule,
    bytes::{Digest, TxId},
    ledger::{Listed, Place},
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sightings {
    /// The height of the block with the funding output.
    pub funded: Option<u32>,
    /// The height of the block in which the funding output was spent, and the transaction.
    pub spent: Option<(u32, TxId)>,
    /// Which commitment this transaction is. `None` for a cooperative close or a breach.
    pub(super) on_chain: Option<Place>,
    /// Its outputs that somebody has to claim in time.
    pub(super) outputs: Vec<Output>,
    /// Transactions that take back outgoing HTLCs after their timeout, and the payments.
    pub(super) timeouts: Vec<(TxId, Digest)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Output {
    pub(super) index: u32,
    /// `None` if we should take the output to punish the peer.
    pub(super) htlc: Option<Listed>,
    /// The height at which we claimed it.
    pub(super) claimed: Option<u32>,
}

/// LDK makes a new transaction with a higher fee every few blocks. So this is enough for the maximum number of HTLCs.
const MOST_TIMEOUTS: usize = 4 * 483;

impl Sightings {
    /// `funding-spent`. LDK may ask for another commitment before it sees the one on the chain. Nobody gains by that:
    /// as long as the ledger has the one on the chain, HTLCs that are not in it cover nothing.
    pub fn check_unspent(&self, next: Place) -> Result<(), Refusal> {
        match self.spent {
            Some((height, _)) if self.on_chain.is_none_or(|on_chain| on_chain.is_shared_with(next)) => {
                Rule::FundingSpent.refuse(format!("the funding output was spent in block {height}"))
            }
            _ => Ok(()),
        }
    }

    /// Whether this commitment is on the chain.
    pub fn is_spent_by(&self, commitment: Place) -> bool {
        self.on_chain == Some(commitment)
    }

    /// The height of the peer's breach, if we have not claimed all of its outputs yet.
    pub fn unpunished(&self) -> Option<u32> {
        let unclaimed = self.outputs.iter().any(|output| output.htlc.is_none() && output.claimed.is_none());
        self.spent.filter(|_| unclaimed).map(|(height, _)| height)
    }

    pub fn expects(&self, txid: TxId, hash: Digest) -> bool {
        self.timeouts.contains(&(txid, hash))
    }

    pub fn expect(&mut self, txid: TxId, hash: Digest) {
        if self.timeouts.len() == MOST_TIMEOUTS {
            self.timeouts.remove(0);
        }
        self.timeouts.push((txid, hash));
    }
}
