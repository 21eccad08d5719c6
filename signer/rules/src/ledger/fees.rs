//! What a commitment and its second-level transactions pay to miners (BOLT 3).

use holdfast_proto::{
    closing::{ANCHORS_SAT, weight},
    lightning::CommitmentFields,
};
use lightning::ln::chan_utils::ChannelTransactionParameters;

/// The fees that the signatures on one commitment fix.
#[derive(Clone, Copy, Debug)]
pub struct Fees {
    anchors: bool,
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
            sat_per_kw: commitment.feerate_sat_per_kw.into(),
            outputs: commitment.htlcs.len() as u64,
        }
    }

    /// The commitment's own fee, and the value of its anchors. The funder pays both.
    pub(crate) fn commitment_sat(self) -> u64 {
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
}
