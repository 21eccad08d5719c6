//! What it can cost to close a channel. The signers limit that cost, the node keeps within it, and `init` shows it.
//!
//! A channel's *slots* are the HTLCs that it can hold, in both directions together. Each 128 slots take one *place*. For
//! example, a channel with 64 HTLCs each way takes one place, whose close costs at most 0.086 BTC at 100 sat/vB.

/// A balance or an HTLC below this amount may have no output. LDK accepts dust limits up to 546 satoshi.
pub const DUST_SAT: u64 = 600;
/// The funder of a channel pays this amount into a commitment's two anchors.
pub const ANCHORS_SAT: u64 = 660;
/// BOLT 2 lets each side offer at most this many HTLCs.
pub const MOST_HTLCS: u16 = 483;
/// One place is enough for this many slots.
pub const SLOTS_PER_PLACE: u16 = 128;
/// The default of `rules.max_commitment_fee_sat` pays for all slots of a place at 250 sat/vB.
pub const MAX_COMMITMENT_FEE_SAT: u64 = 1_450_000;
/// The default of `rules.defended_fee_rate_sat_per_vb`.
pub const DEFENDED_SAT_PER_VB: u32 = 100;
/// A node on `bitcoin` gets its first channel only once the reserve of its watchtower has held this amount.
pub const FIRST_RESERVE_SAT: u64 = 300_000;

/// The weights of transactions and their parts, in weight units.
pub mod weight {
    /// A commitment with anchors, and each HTLC's output in it (BOLT 3).
    pub const COMMITMENT: u64 = 1124;
    pub const HTLC_OUTPUT: u64 = 172;
    /// A transaction that spends an anchor, with a coin and its change.
    pub const CHILD: u64 = 720;
    /// A second-level transaction.
    pub const HTLC: u64 = 706;
    /// What a coin and its change add to a transaction.
    pub const COIN: u64 = 400;
    /// A second-level transaction with its coin, and its part in the split that makes the coin.
    pub const CLAIM: u64 = HTLC + 2 * COIN;
    /// A transaction that sweeps one output.
    pub const SWEEP: u64 = 485;

    /// Returns the weight of a commitment with anchors that has this many HTLCs.
    pub fn commitment(htlcs: u16) -> u64 {
        COMMITMENT + HTLC_OUTPUT * u64::from(htlcs)
    }
}

/// Fees at one rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prices {
    sat_per_vb: u32,
}

impl Prices {
    pub fn at(sat_per_vb: u32) -> Self {
        Self { sat_per_vb }
    }

    pub fn fee_sat(self, weight: u64) -> u64 {
        weight.div_ceil(4).saturating_mul(self.sat_per_vb.into())
    }

    /// Returns the most that one HTLC or balance costs: the fees of its claim or penalty, or all of it if it is smaller.
    pub fn claim_sat(self) -> u64 {
        self.fee_sat(weight::CLAIM + weight::SWEEP) + DUST_SAT
    }

    /// Returns the most that a close or a breach costs in a channel with anchors: the commitment's own fee, a child that
    /// pays for all of it, and a claim for each slot and both balances.
    pub fn close_sat(self, slots: u16, commitment_fee_sat: u64) -> u64 {
        let child_sat = self.fee_sat(weight::commitment(slots) + weight::CHILD + weight::COIN);
        let claims_sat = self.claim_sat() * (u64::from(slots) + 2);
        commitment_fee_sat.saturating_add(child_sat + claims_sat)
    }

    /// Returns the most that the channels in this many places cost.
    pub fn places_sat(self, places: u64, max_commitment_fee_sat: u64) -> u64 {
        self.close_sat(SLOTS_PER_PLACE, max_commitment_fee_sat).saturating_mul(places)
    }
}

/// Returns how many places a channel with this many slots takes.
pub fn places(slots: u16) -> u64 {
    slots.div_ceil(SLOTS_PER_PLACE).max(1).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_channel_costs_more_than_its_places() {
        let prices = Prices::at(DEFENDED_SAT_PER_VB);
        assert_eq!(prices.places_sat(1, MAX_COMMITMENT_FEE_SAT), 8_608_500);
        for slots in 0..=2 * MOST_HTLCS {
            let fee_sat = places(slots) * MAX_COMMITMENT_FEE_SAT;
            assert!(prices.close_sat(slots, fee_sat) <= prices.places_sat(places(slots), MAX_COMMITMENT_FEE_SAT));
            assert!(Prices::at(250).fee_sat(weight::commitment(slots)) + ANCHORS_SAT + 2 * DUST_SAT <= fee_sat);
        }
    }
}
