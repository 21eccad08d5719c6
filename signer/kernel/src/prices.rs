//! What it costs to get money back on the chain.

use alloc::vec::Vec;

use crate::Sat;

/// A balance up to this amount may have no output. LDK accepts dust limits up to 546 satoshi.
pub const DUST_SAT: u64 = 600;
/// How many HTLCs a peer may offer at a time, unless an operator has allowed more.
pub const PEERS_HTLCS: u64 = 50;
/// The fees for so many HTLCs are outside the bound: in any close for those of the peer, and in a penalty for ours.
pub const USUAL_HTLCS: u64 = 64;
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

    /// The fee for the outputs of so many HTLCs of the peer, as far as it is outside the bound.
    pub fn usual_htlcs_sat(self, incoming: u64) -> Sat {
        self.fee_sat(weight::HTLC_OUTPUT * incoming.min(USUAL_HTLCS))
    }

    /// How much more than usual a force-close costs with so many HTLCs.
    pub fn crowding_sat(self, outgoing: u64, incoming: u64) -> Sat {
        self.fee_sat(weight::HTLC_OUTPUT * (outgoing + incoming.saturating_sub(USUAL_HTLCS)))
    }

    /// What a penalty pays to take one output.
    pub fn punishing_sat(self) -> Sat {
        self.fee_sat(weight::HTLC) + Sat::from(DUST_SAT)
    }

    /// What a penalty brings if the peer publishes a commitment of its own after it has revoked it. `theirs` are the peer's
    /// balance and its HTLCs with an output. `outgoing` are all of ours, each with the fee that we pay for its output.
    pub fn penalty_sat(self, ours_sat: Sat, theirs: impl Iterator<Item = Sat>, mut outgoing: Vec<(Sat, Sat)>) -> Sat {
        outgoing.sort_unstable();
        let (others, usual) = outgoing.split_at(outgoing.len().saturating_sub(USUAL_HTLCS as usize));
        let usual_sat: Sat = usual.iter().map(|(sat, output_sat)| sat + output_sat).sum();
        let punished = theirs.chain(others.iter().map(|(sat, _)| *sat)).map(|sat| (sat - self.punishing_sat()).max(0));
        ours_sat + usual_sat + punished.sum::<Sat>()
    }
}
