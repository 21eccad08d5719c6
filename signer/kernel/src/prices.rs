//! What it costs to get money back on the chain.

use crate::Sat;

/// A balance up to this amount may have no output. LDK accepts dust limits up to 546 satoshi.
pub const DUST_SAT: u64 = 600;
/// How many HTLCs a peer may offer at a time, unless an operator has allowed more.
pub const PEERS_HTLCS: u64 = 50;
const ANCHORS_SAT: Sat = 660;

/// The weights of transactions and their parts, in weight units.
pub mod weight {
    /// A commitment with anchors, and each HTLC's output in it (BOLT 3).
    pub const COMMITMENT: u64 = 1124;
    pub const HTLC_OUTPUT: u64 = 172;
    /// A second-level transaction.
    pub const HTLC: u64 = 706;
    /// What a coin and its change add to a transaction.
    pub const COIN: u64 = 400;
    /// A second-level transaction with its coin, and its part in the split that makes the coin.
    pub const CLAIM: u64 = HTLC + 2 * COIN;
    /// A transaction that sweeps one output.
    pub const SWEEP: u64 = 485;
}

/// Fees at one rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prices {
    pub sat_per_kw: u64,
}

impl Prices {
    pub fn fee_sat(self, weight: u64) -> Sat {
        Sat::from(self.sat_per_kw) * Sat::from(weight.div_ceil(4)) / 250
    }

    /// The most that the claim of an HTLC costs. The watchtower may give up a smaller one.
    pub fn claim_sat(self) -> Sat {
        self.fee_sat(weight::CLAIM + weight::SWEEP) + Sat::from(DUST_SAT)
    }

    /// What the funder pays for a commitment with so many HTLCs that has this rate.
    pub fn commitment_sat(self, htlcs: u64) -> Sat {
        self.fee_sat(weight::COMMITMENT + weight::HTLC_OUTPUT * htlcs) + ANCHORS_SAT
    }

    /// What a penalty pays to take one output.
    pub fn punishing_sat(self) -> Sat {
        self.fee_sat(weight::HTLC) + Sat::from(DUST_SAT)
    }
}
