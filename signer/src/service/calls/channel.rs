//! A channel's keys and parameters.

use std::sync::Arc;

use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::{
    error::Error,
    lightning::{
        CommitmentNumber, is_made_after_losses, parameters_to_ldk, parameters_to_wire, parse, public_keys_to_wire,
    },
    signer::v1,
};
use lightning::ln::chan_utils::ChannelTransactionParameters;
use prost::Message;

use super::commitments::early_commitment;
use crate::{
    guard::Draft,
    rules::{
        channel::{
            Bytes, ChannelState, Delays, Parameters, Step, decide,
            funding::{check_other_end, check_type},
        },
        spending::Books,
    },
    service::{
        channels::recorded_outpoint,
        sequence::{Call, Decision, Parsed},
    },
};

/// How many points one request may ask for.
const MAX_POINTS: u32 = 64;

impl<'a> Call<'a> {
    pub fn get_channel_public_keys(
        &mut self,
        request: v1::GetChannelPublicKeysRequest,
    ) -> Result<Parsed<'a, v1::ChannelPublicKeys>, Error> {
        let keys_id = self.keys_id(&request.channel_keys_id)?;
        let parent = request.splice_parent_funding_txid.as_deref();
        let parent = parent.map(|txid| parse::txid("splice_parent_funding_txid", txid)).transpose()?;
        let channel = self.signer.channel(&keys_id);
        Decision::None.then(move || Ok(public_keys_to_wire(&channel.keys.public_keys(parent))))
    }

    pub fn get_per_commitment_points(
        &mut self,
        request: v1::GetPerCommitmentPointsRequest,
    ) -> Result<Parsed<'a, v1::GetPerCommitmentPointsResponse>, Error> {
        let keys_id = self.keys_id(&request.channel_keys_id)?;
        let (first, count) = (request.first_number, request.count);
        if !(1..=MAX_POINTS).contains(&count) {
            return Err(Error::misuse("count", format!("must be from 1 to {MAX_POINTS}, is {count}")));
        }
        // The last one first: if it is in range, so are the others.
        let last = CommitmentNumber::new("first_number", first.saturating_add(u64::from(count) - 1))?;
        let numbers = (first..=last.get()).map(|number| CommitmentNumber::new("first_number", number));
        let numbers: Vec<_> = numbers.collect::<Result<_, _>>()?;
        let channel = self.signer.channel(&keys_id);
        Decision::None.then(move || {
            let point = |number| channel.keys.per_commitment_point(number).serialize().to_vec();
            Ok(v1::GetPerCommitmentPointsResponse { points: numbers.into_iter().map(point).collect() })
        })
    }

    pub fn register_funding(
        &mut self,
        request: v1::RegisterFundingRequest,
    ) -> Result<Parsed<'a, v1::RegisterFundingResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let wire = parse::required("parameters", &request.parameters)?;
        check_type(wire)?;
        let parameters = Arc::new(parameters_to_ldk("parameters", wire, of.funding)?);
        let channel = signer.channel(&of.keys_id);
        if !channel.keys.owns(&parameters.holder_pubkeys, parameters.splice_parent_funding_txid) {
            return Err(Error::misuse("parameters.holder_pubkeys", "are not this channel's"));
        }
        let funding = recorded_outpoint(&of.funding);
        let (recorded, delays) = (record(&parameters)?, delays(&parameters)?);
        let paid_msat = if parameters.is_outbound_from_holder { parameters.channel_value_satoshis * 1000 } else { 0 };
        // The guard may have lost all that it knew of a channel. Its first commitment must not be signed again.
        let may_be_forgotten = !is_made_after_losses(&of.keys_id, signer.guard.accepted_losses());
        let rules = {
            let (channel, parameters) = (Arc::clone(&channel), Arc::clone(&parameters));
            move |state: &ChannelState| {
                // A commitment that arrived before its parameters can be verified now.
                let early = match &state.holder.early {
                    Some(early) if early.funding == funding => {
                        Some(early_commitment(&signer.rules, &channel.keys, &parameters, &early.encoded)?)
                    }
                    _ => None,
                };
                let step = Step::Register { funding, parameters: recorded.clone(), delays, paid_msat, early };
                let lost = state.lost || may_be_forgotten && state.fundings.is_empty();
                Ok(decide(&signer.rules, &ChannelState { lost, ..state.clone() }, &step)?)
            }
        };
        let (register, wire) = (Decision::channel(of.keys_id, rules), wire.clone());
        let register_one_end = move |draft: &mut Draft<'_>| {
            if draft.channel(&of.keys_id).funding(funding).is_none() {
                check_other_end(draft.channels_on(funding).iter().map(|other| draft.channel(other)), funding, &wire)?;
            }
            register.apply(draft, false)
        };
        Decision::Several(Box::new(register_one_end)).then(move || {
            channel.keep(parameters);
            Ok(v1::RegisterFundingResponse {})
        })
    }
}

fn delays(parameters: &ChannelTransactionParameters) -> Result<Delays, Error> {
    let counterparty = parameters.counterparty_parameters.as_ref();
    let counterparty = counterparty.ok_or_else(|| Error::misuse("parameters.counterparty_pubkeys", "is missing"))?;
    Ok(Delays {
        for_counterparty: parameters.holder_selected_contest_delay,
        for_holder: counterparty.selected_contest_delay,
    })
}

/// The guard's record of the parameters.
fn record(parameters: &ChannelTransactionParameters) -> Result<Parameters, Error> {
    let (_, wire) = parameters_to_wire(parameters)?;
    let encoded = wire.encode_to_vec();
    let mut lasting = v1::ChannelParameters { holder_pubkeys: None, splice_parent_funding_txid: None, ..wire };
    lasting.channel_value_sat = 0;
    if let Some(counterparty) = &mut lasting.counterparty_pubkeys {
        counterparty.funding_pubkey.clear();
    }
    Ok(Parameters {
        encoded,
        lasting: Bytes(sha256::Hash::hash(&lasting.encode_to_vec()).to_byte_array()),
        parent: parameters.splice_parent_funding_txid.map(|txid| Bytes(txid.to_byte_array())),
    })
}
