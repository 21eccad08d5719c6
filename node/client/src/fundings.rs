//! Checks a replica's answers about a funding. A hijacked one could name its own addresses, or lack a peer's signature.

use bitcoin::{
    Network, Txid,
    secp256k1::{Message, Secp256k1, ecdsa::Signature},
};
use holdfast_proto::{
    fundings::{FundingId, digest},
    node::v1,
};

use crate::{Mismatch, Pins};

/// Nobody can check the addresses yet. But there must be no more of them than the signers will have to confirm.
pub fn check_outputs(id: FundingId, funding: &v1::Funding) -> Result<(), Mismatch> {
    let has_all = funding.outputs.len() == id.channels() || !funding.external && funding.outputs.len() == 1;
    Mismatch::unless(funding.funding_id == id.to_string() && has_all, "another funding")
}

/// The same for a new funding, which must also have the amounts that you asked for.
pub fn check_new(asked: &v1::OpenChannelsRequest, made: &v1::Funding) -> Result<(), Mismatch> {
    let has_amounts =
        asked.channels.iter().map(|one| one.capacity_sat).eq(made.outputs.iter().map(|one| one.capacity_sat));
    let has_id = asked.funding_id.parse().is_ok_and(|id| check_outputs(id, made).is_ok());
    Mismatch::unless(
        has_amounts && has_id && made.external == asked.external,
        "a funding that differs from the request",
    )
}

/// Succeeds if the signers hold a commitment for each channel in this transaction. Only then may a replica see it signed.
pub fn check_confirmation(pins: &Pins, id: FundingId, txid: Txid, funding: &v1::Funding) -> Result<(), Mismatch> {
    let verify = |network: Network| {
        let outputs = funding.outputs.iter().map(|output| u32::try_from(output.output_index?).ok());
        let digest = digest(network, id, txid, &outputs.collect::<Option<Vec<_>>>()?);
        let signature = Signature::from_compact(&hex::decode(&funding.confirmation).ok()?).ok()?;
        Secp256k1::verification_only().verify_ecdsa(&Message::from_digest(digest), &signature, &pins.node_id()).ok()
    };
    let is_confirmed = funding.outputs.len() == id.channels() && verify(pins.network()).is_some();
    Mismatch::unless(is_confirmed, "a funding that the signers have not confirmed, so do not sign or broadcast it")
}

/// Why an honest replica has no confirmation for this transaction.
pub fn obstacle(funding: &v1::Funding, txid: Txid) -> Option<String> {
    let why = match funding.state() {
        v1::FundingState::Failed => format!("the funding has failed: {}", funding.failure),
        _ if funding.confirmation.is_empty() => "the funding is not verified yet".to_owned(),
        _ if funding.txid != txid.to_string() => "the peers have signed for another txid".to_owned(),
        _ => return None,
    };
    Some(format!("do not broadcast {txid}, because {why}"))
}
