//! Channels whose close is final. Nothing that a replica gets signed for their commitments matters any more.

use crate::{Sat, sat};

/// A closed channel leaves the sum, and all that was at risk in it counts as lost on that day. So no peer can keep it
/// counting, whatever it leaves unspent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed {
    /// Days since 1970.
    pub day: u64,
    pub at_risk_sat: Sat,
}

impl Closed {
    /// Its part of the gap.
    pub fn counted_sat(self, today: u64) -> Sat {
        if self.day >= today { self.at_risk_sat } else { 0 }
    }
}

/// An incoming HTLC that a closed channel has paid us: in our balance, or through a claim that is final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    pub msat: u64,
    /// The fees that the signatures on the commitment have fixed, and that may have come out of this HTLC.
    pub fixed_fees_sat: Sat,
}

impl Arrival {
    /// What the close has left of it. The fee of its claim has a budget of its own.
    pub fn kept_sat(self) -> Sat {
        (sat(self.msat) - self.fixed_fees_sat).max(0)
    }
}
