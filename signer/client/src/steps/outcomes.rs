//! Tells the signer which HTLCs were settled. LDK shows it only preimages, and HTLCs that share one can end differently.

use holdfast_proto::{lightning::htlc_to_wire, signer::v1};
use lightning::{
    chain::transaction::OutPoint,
    ln::{chan_utils::HTLCOutputInCommitment, types::ChannelId},
};

use super::{NewCommitment, Steps};

impl Steps {
    /// Notes the HTLCs that the peer's new commitment settles, as the peer lists them. Call it before [`Self::facts`], if the
    /// commitment removes any HTLC.
    pub fn expect_settled(&self, new: &NewCommitment, settled: &[HTLCOutputInCommitment]) {
        self.lock().expect_signing(&new.transaction, |details| details.outcomes = Some(to_wire(settled)));
    }

    /// Runs `handle`, which passes LDK a `commitment_signed`. The peer has claimed these HTLCs since its last one.
    pub fn with_claimed(&self, channel: ChannelId, claimed: &[HTLCOutputInCommitment], handle: impl FnOnce()) {
        self.lock().outcomes.insert(channel, to_wire(claimed));
        handle();
        self.lock().outcomes.remove(&channel);
    }

    /// The outcomes in the commitment of ours that LDK is validating.
    pub(crate) fn outcomes(&self, funding: OutPoint) -> Option<v1::Outcomes> {
        self.lock().outcomes.get(&ChannelId::v1_from_funding_outpoint(funding)).cloned()
    }
}

fn to_wire(settled: &[HTLCOutputInCommitment]) -> v1::Outcomes {
    v1::Outcomes { settled: settled.iter().map(htlc_to_wire).collect() }
}
