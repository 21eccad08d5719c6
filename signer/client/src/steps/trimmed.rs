//! Completes commitments with their HTLCs that are too small for an output. LDK lists those only in its monitor updates.

use holdfast_proto::{
    lightning::{CommitmentFields, htlc_to_wire},
    signer::v1::{self, step::Call},
};
use lightning::{chain::transaction::OutPoint, ln::chan_utils::CommitmentTransaction};

use super::{Ask, Details, KeysId, NewCommitment, Stage, State, Steps};

impl Steps {
    /// Takes note of a monitor update. Call it as soon as LDK passes the update on: from then on, a force-close needs
    /// its commitment.
    pub fn expect(&self, asks: &[Ask]) {
        let mut state = self.lock();
        for ask in asks {
            match ask {
                Ask::Revocation(new) => state.list(new),
                Ask::Signatures(new) => {
                    let trimmed = new.trimmed.iter().map(htlc_to_wire).collect();
                    state.expect_signing(&new.transaction, |details| details.trimmed = trimmed);
                }
            }
        }
    }

    /// Forgets what is left of a closed channel. Call it when its monitor is archived.
    pub fn forget(&self, funding: &OutPoint) {
        let mut state = self.lock();
        state.unsigned.remove(funding);
        let is_its = |fact: &&super::Fact| fact.commitment().is_some_and(|(of, _)| of == *funding);
        let Some(channel) = state.facts.iter().find(is_its).map(|fact| fact.channel) else { return };
        state.facts.retain(|fact| fact.channel != channel);
        state.held.remove(&channel);
        state.unaccepted.remove(&channel);
    }

    /// The details of the counterparty's commitment. The signer needs them only the first time.
    pub(crate) fn details(&self, commitment: &CommitmentTransaction) -> Details {
        let state = self.lock();
        let unsigned = funding_of(commitment).and_then(|funding| state.unsigned.get(&funding));
        unsigned.filter(|(txid, _)| *txid == commitment.trust().txid()).map(|(_, of)| of.clone()).unwrap_or_default()
    }

    /// Notes that the signer has signed the counterparty's commitment.
    pub(crate) fn signed(&self, commitment: &CommitmentTransaction) {
        self.lock().unsigned.retain(|_, (txid, _)| *txid != commitment.trust().txid());
    }

    /// Stops waiting for the lists of our commitments up to `number`, because LDK needs these now. That happens only in
    /// a program that does not pass on its monitor updates. The daily allowance pays for the missing HTLCs.
    pub(crate) fn hurry(&self, channel: &KeysId, number: u64) {
        for fact in self.lock().facts.iter_mut().filter(|fact| fact.channel == *channel) {
            if fact.stage == Stage::Unlisted && fact.commitment().is_some_and(|(_, of)| of <= number) {
                fact.stage = Stage::Ready;
            }
        }
    }
}

impl State {
    /// Completes the fact about a new commitment of ours.
    fn list(&mut self, new: &NewCommitment) {
        let Ok(fields) = CommitmentFields::from_ldk(&new.transaction) else { return };
        let listed = fields.to_wire();
        for fact in self.facts.iter_mut().filter(|fact| fact.stage != Stage::Rejected) {
            if let Call::ValidateHolderCommitment(request) = &mut fact.call
                && let Some(commitment) = &mut request.commitment
                && commitment.per_commitment_point == listed.per_commitment_point
                && *commitment == (v1::Commitment { outcomes: commitment.outcomes.clone(), ..listed.clone() })
            {
                commitment.trimmed = new.trimmed.iter().map(htlc_to_wire).collect();
                fact.stage = Stage::Ready;
            }
        }
    }

    pub(super) fn expect_signing(&mut self, commitment: &CommitmentTransaction, add: impl FnOnce(&mut Details)) {
        let (Some(funding), txid) = (funding_of(commitment), commitment.trust().txid()) else { return };
        let known = self.unsigned.remove(&funding).filter(|(of, _)| *of == txid);
        let mut details = known.map(|(_, details)| details).unwrap_or_default();
        add(&mut details);
        if details != Details::default() {
            self.unsigned.insert(funding, (txid, details));
        }
    }
}

/// The output that a commitment spends.
pub(super) fn funding_of(commitment: &CommitmentTransaction) -> Option<OutPoint> {
    let spent = commitment.trust().built_transaction().transaction.input.first()?.previous_output;
    Some(OutPoint { txid: spent.txid, index: u16::try_from(spent.vout).ok()? })
}
