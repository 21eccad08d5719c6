//! The wallet's settled transactions, which no replica loads, and the order in which lists show all its transactions.

use std::ops::RangeInclusive;

use bitcoin::{Txid, hashes::Hash};

/// A transaction that has left the wallet's memory. It is stored either as such a row or in the wallet's records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettledTransaction {
    pub txid: Txid,
    /// Transactions that have competed for a coin leave and return together. This is the id of one of them.
    pub family: Txid,
    /// Lists do not show a transaction that has lost, or that has only displaced one of the wallet's.
    pub place: Option<TransactionPlace>,
    /// The transactions whose outputs it spends.
    pub parents: Vec<Txid>,
    pub raw: Vec<u8>,
    /// What the wallet knew about it, in the wallet's own format.
    pub details: Vec<u8>,
    /// What the ledger has booked for it, in the ledger's own format.
    pub booked: Option<Vec<u8>>,
}

/// A transaction's position in lists: the unconfirmed ones, then the newest blocks first, and then by the text of the id.
/// The bytes sort in that order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionPlace(pub [u8; 36]);

impl TransactionPlace {
    pub fn new(height: Option<u32>, txid: Txid) -> Self {
        let mut written = txid.to_byte_array();
        written.reverse();
        Self::of_parts(height, written)
    }

    /// The places in the blocks `from_height` to `to_height`. Without the latter, they include the unconfirmed ones.
    pub fn between(from_height: u32, to_height: Option<u32>) -> RangeInclusive<Self> {
        let to_height = to_height.map(|height| height.min(UNCONFIRMED - 1));
        Self::of_parts(to_height, [0; 32])..=Self::of_parts(Some(from_height), [u8::MAX; 32])
    }

    pub fn txid(&self) -> Txid {
        Txid::from_byte_array(std::array::from_fn(|index| self.0[35 - index]))
    }

    /// Returns `None` for an unconfirmed transaction.
    pub fn height(&self) -> Option<u32> {
        let below = u32::from_be_bytes(std::array::from_fn(|index| self.0[index]));
        (below > 0).then(|| UNCONFIRMED.saturating_sub(below))
    }

    fn of_parts(height: Option<u32>, id: [u8; 32]) -> Self {
        let mut bytes = [0; 36];
        bytes[..4].copy_from_slice(&UNCONFIRMED.saturating_sub(height.unwrap_or(UNCONFIRMED)).to_be_bytes());
        bytes[4..].copy_from_slice(&id);
        Self(bytes)
    }
}

/// Unconfirmed transactions sort as if they had this height, the greatest that the API can name.
const UNCONFIRMED: u32 = i32::MAX as u32;

/// Selects the first `limit` transactions in a range of places, or the last ones with `oldest_first`.
#[derive(Clone, Debug)]
pub struct TransactionRange {
    pub places: RangeInclusive<TransactionPlace>,
    pub oldest_first: bool,
    pub limit: usize,
}
