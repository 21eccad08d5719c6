//! What every transaction that can close a channel must leave us.

use serde::{Deserialize, Serialize};

/// Commitments round balances down to a satoshi. This tolerance never lowers a book, so it does not add up.
pub const ROUNDING_MSAT: u64 = 999;

/// Our balance in a channel if every payment fails that is not booked yet.
///
/// It is negative if we have spent money whose arrival is not booked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Book(i64);

/// The HTLCs of one transaction that can close a channel, without those that are booked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Sums {
    /// Our HTLCs that are pending.
    pub offered_msat: u64,
    /// Our HTLCs that the peer has got for their preimage.
    pub paid_msat: u64,
    /// The peer's HTLCs that we have got.
    pub settled_msat: u64,
}

impl Book {
    /// Opens the book of a channel into which we have put this amount.
    pub fn funded_with(msat: u64) -> Self {
        Self(0).plus(msat)
    }

    pub fn msat(self) -> i64 {
        self.0
    }

    /// Follows the least that these transactions leave us. Each comes with our balance before the fee.
    ///
    /// Returns by how much that has lowered the book. The caller must have a purse, an order or a pass pay for it.
    #[must_use]
    pub fn follow(&mut self, transactions: impl IntoIterator<Item = (u64, Sums)>) -> u64 {
        let kept = |(balance_msat, sums): (u64, Sums)| {
            Self::funded_with(balance_msat).plus(sums.offered_msat).plus(sums.paid_msat).minus(sums.settled_msat).0
        };
        let Some(least) = transactions.into_iter().map(kept).min() else { return 0 };
        self.0 = self.0.max(least);
        let lost_msat = self.0.abs_diff(least);
        if lost_msat <= ROUNDING_MSAT {
            return 0;
        }
        self.0 = least;
        lost_msat
    }

    pub(crate) fn plus(self, msat: u64) -> Self {
        Self(self.0.saturating_add_unsigned(msat))
    }

    pub(crate) fn minus(self, msat: u64) -> Self {
        Self(self.0.saturating_sub_unsigned(msat))
    }
}
