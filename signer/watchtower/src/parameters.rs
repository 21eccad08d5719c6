//! Reads a channel's parameters from the guard's record.

use bitcoin::{Txid, hashes::Hash};
use holdfast_proto::{error::Error, lightning::parameters_to_ldk, signer::v1};
use holdfast_signer_rules::channel::{Funding, FundingOutpoint};
use lightning::{chain::transaction::OutPoint, ln::chan_utils::ChannelTransactionParameters};
use prost::Message;

/// The parameters that were registered with a funding output.
pub fn recorded_parameters(funding: &Funding) -> Result<ChannelTransactionParameters, Error> {
    let wire = v1::ChannelParameters::decode(funding.parameters.encoded.as_slice())
        .map_err(|error| Error::Internal(format!("recorded parameters: {error}")))?;
    let FundingOutpoint { txid, vout } = funding.outpoint;
    parameters_to_ldk("parameters", &wire, OutPoint { txid: Txid::from_byte_array(txid.0), index: vout })
}
