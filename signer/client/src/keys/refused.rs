//! Channels that cannot continue, because the signer has refused a step: why, and how to close them.

use bitcoin::{Transaction, ecdsa::Signature, secp256k1::Secp256k1};
use holdfast_proto::{
    error::Error,
    lightning::{CommitmentFields, parameters_to_ldk, parse},
    signer::v1,
};
use lightning::{
    chain::transaction::OutPoint,
    ln::chan_utils::{HTLCOutputInCommitment, HolderCommitmentTransaction, make_funding_redeemscript},
    sign::{ChannelDerivationParameters, ChannelSigner, SignerProvider, ecdsa::EcdsaChannelSigner},
};

use super::RemoteKeys;
use crate::{channel::RemoteChannelSigner, session::not_ours};

impl RemoteKeys {
    /// Returns the refusal that keeps the channel with this funding output from continuing, if there is one.
    pub fn refusal(&self, funding: &OutPoint) -> Option<Error> {
        self.0.steps.refusal(funding)
    }

    /// Like [`Self::channel_state`], as if the signer had accepted the facts that still wait for LDK or for an operator.
    pub fn expected_state(&self, channel_keys_id: [u8; 32]) -> Result<v1::GetChannelStateResponse, Error> {
        let mut state = self.channel_state(channel_keys_id)?;
        self.0.steps.anticipate(&channel_keys_id, &mut state);
        Ok(state)
    }

    /// Like [`Self::expected_state`] for each channel, in few calls.
    pub fn expected_states(&self, keys_ids: &[[u8; 32]]) -> Result<Vec<v1::GetChannelStateResponse>, Error> {
        const MORE: usize = 255;
        let mut states = Vec::with_capacity(keys_ids.len());
        while let Some([first, rest @ ..]) = keys_ids.get(states.len()..) {
            let asked = &rest[..rest.len().min(MORE)];
            let mut state = self.state_with_more(*first, asked)?;
            let more = std::mem::take(&mut state.more);
            states.push(state);
            states.extend(more.into_iter().take(asked.len()));
        }
        keys_ids.iter().zip(&mut states).for_each(|(keys_id, state)| self.0.steps.anticipate(keys_id, state));
        Ok(states)
    }

    /// If the signer has refused our newest commitment in a channel, signs the one before for broadcast. LDK cannot
    /// close such a channel, because it asks only for the newest. It does recognise the other one on the chain. Blocks.
    pub fn sign_accepted_commitment(&self, funding: &OutPoint) -> Result<Option<AcceptedCommitment>, Error> {
        let Some((keys_id, refused)) = self.0.steps.refused_commitment(funding) else { return Ok(None) };
        let request = v1::GetChannelStateRequest {
            channel_keys_id: keys_id.to_vec(),
            with_parameters: true,
            more_keys_ids: vec![],
        };
        let state = self.attempt("get_channel_state", |signer| signer.get_channel_state(request.clone()))?;
        AcceptedCommitment::sign(&self.derive_channel_signer(keys_id), *funding, refused, &state)
    }
}

/// A commitment of ours that is ready for broadcast.
#[derive(Clone, Debug)]
pub struct AcceptedCommitment {
    pub transaction: Transaction,
    /// Those with an output.
    pub htlcs: Vec<HTLCOutputInCommitment>,
    pub channel: ChannelDerivationParameters,
}

impl AcceptedCommitment {
    /// `None` unless the signer's `record` is sound, and ends right before the `refused` commitment. LDK knows no older
    /// one, and an older one may be revoked.
    fn sign(
        signer: &RemoteChannelSigner,
        funding: OutPoint,
        refused: u64,
        record: &v1::GetChannelStateResponse,
    ) -> Result<Option<Self>, Error> {
        let (Some(commitment), [registered]) = (&record.holder_commitment, &record.fundings[..]) else {
            return Ok(None);
        };
        if record.uncertain || record.lost || refused.checked_sub(1) != Some(commitment.number) {
            return Ok(None);
        }
        let secp = Secp256k1::new();
        let parse = || {
            let parameters = parse::required("parameters", &registered.parameters)?;
            let parameters = parameters_to_ldk("parameters", parameters, funding)?;
            let fields = CommitmentFields::from_wire("holder_commitment", commitment)?;
            let built = fields.build(&parameters.as_holder_broadcastable(), &secp)?;
            Ok((parameters, built, parse::signature("counterparty_signature", &record.counterparty_signature)?))
        };
        let (parameters, built, theirs) = parse().map_err(not_ours)?;
        let our_key = parameters.holder_pubkeys.funding_pubkey;
        let their_key = parameters.as_holder_broadcastable().countersignatory_pubkeys().funding_pubkey;
        let commitment = HolderCommitmentTransaction::new(built, theirs, vec![], &our_key, &their_key);
        // The log has the refusal.
        let Ok(ours) = signer.sign_holder_commitment(&parameters, &commitment, &secp) else { return Ok(None) };

        let mut transaction = commitment.trust().built_transaction().transaction.clone();
        let signatures = if our_key.serialize() < their_key.serialize() { [ours, theirs] } else { [theirs, ours] };
        let witness = &mut transaction.input[0].witness;
        // OP_CHECKMULTISIG pops one extra element.
        witness.push(b"");
        signatures.iter().for_each(|signature| witness.push_ecdsa_signature(&Signature::sighash_all(*signature)));
        witness.push(make_funding_redeemscript(&our_key, &their_key));
        let channel = ChannelDerivationParameters {
            value_satoshis: parameters.channel_value_satoshis,
            keys_id: signer.channel_keys_id(),
            transaction_parameters: parameters,
        };
        Ok(Some(Self { transaction, htlcs: commitment.nondust_htlcs().clone(), channel }))
    }
}
