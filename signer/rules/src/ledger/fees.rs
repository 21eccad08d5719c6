//! What a commitment and its second-level transactions pay to miners (BOLT 3), and how much of that honest peers cause
//! too. Without a bound, the rules count the rest as lost: `htlc-fees`, `penalty`.

use holdfast_proto::{
    closing::{ANCHORS_SAT, weight},
    lightning::CommitmentFields,
};
use lightning::ln::chan_utils::ChannelTransactionParameters;

use crate::RulesConfig;

/// The fees that the signatures on one commitment fix.
#[derive(Clone, Copy, Debug)]
pub struct Fees {
    anchors: bool,
    we_fund: bool,
    sat_per_kw: u64,
    /// The number of HTLCs with an output.
    outputs: u64,
}

const WEIGHT: u64 = 724;
/// The heaviest second-level transaction, in a channel without anchors.
pub const WEIGHT_OF_CLAIM: u64 = 703;

impl Fees {
    pub fn of(parameters: &ChannelTransactionParameters, commitment: &CommitmentFields) -> Self {
        Self {
            anchors: parameters.channel_type_features.supports_anchors_zero_fee_htlc_tx(),
            we_fund: parameters.is_outbound_from_holder,
            sat_per_kw: commitment.feerate_sat_per_kw.into(),
            outputs: commitment.htlcs.len() as u64,
        }
    }

    /// The commitment's own fee, and the value of its anchors. The funder pays both.
    pub fn commitment_sat(self) -> u64 {
        let (weight, anchors_sat) = if self.anchors { (weight::COMMITMENT, ANCHORS_SAT) } else { (WEIGHT, 0) };
        anchors_sat + self.sat_per_kw.saturating_mul(weight + weight::HTLC_OUTPUT * self.outputs) / 1000
    }

    /// The part of an HTLC that its second-level transaction pays as fee. With anchors, other coins pay.
    pub fn claim_sat(self) -> u64 {
        if self.anchors { 0 } else { self.sat_per_kw.saturating_mul(WEIGHT_OF_CLAIM) / 1000 }
    }

    /// The same for all HTLCs.
    pub fn claims_sat(self) -> u64 {
        self.claim_sat().saturating_mul(self.outputs)
    }

    /// The part of [`Self::claims_sat`] that counts as lost. These fees burn HTLCs as dust does, and have the same limit.
    pub fn lost_claims_sat(self, limits: &RulesConfig) -> u64 {
        self.claims_sat().saturating_sub(limits.dust_exposure_sat)
    }

    /// The most of [`Self::commitment_sat`] that does not count as lost if the peer publishes a revoked commitment.
    pub fn usual_commitment_sat(self, limits: &RulesConfig) -> u64 {
        // With anchors, a commitment need not confirm by itself, so its rate stays far below the market's.
        let sat_per_kw = limits.onchain_max_fee_rate_sat_per_vb.saturating_mul(250) / if self.anchors { 4 } else { 1 };
        let anchors_sat = if self.anchors { ANCHORS_SAT } else { 0 };
        let most_sat = limits.dust_exposure_sat.saturating_add(anchors_sat);
        let usual_sat = Self { sat_per_kw, ..self }.commitment_sat().min(most_sat);
        // `commitment-feerate` limits the rate if we pay it.
        usual_sat.max(if self.we_fund { self.commitment_sat() } else { 0 })
    }
}
