//! Verifies the counterparty's signatures, without which a commitment of ours is worthless.

use bitcoin::{
    EcdsaSighashType,
    secp256k1::{Message, ecdsa::Signature},
    sighash::SighashCache,
};
use holdfast_proto::error::Error;
use lightning::ln::chan_utils::{
    ChannelTransactionParameters, CommitmentTransaction, DirectedChannelTransactionParameters, HTLCOutputInCommitment,
    build_htlc_transaction, get_htlc_redeemscript, make_funding_redeemscript,
};

use super::secp::secp;

/// The signatures on a commitment and on its second-level transactions, in the order of the HTLC outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitmentSignatures {
    pub commitment: Signature,
    pub htlcs: Vec<Signature>,
}

/// Checks that the counterparty has signed the holder commitment and each of its HTLCs. The inner error says what is
/// wrong.
pub fn verify_holder_commitment(
    parameters: &ChannelTransactionParameters,
    commitment: &CommitmentTransaction,
    signatures: &CommitmentSignatures,
) -> Result<Result<(), String>, Error> {
    let directed = parameters.as_holder_broadcastable();
    let funding_key = directed.countersignatory_pubkeys().funding_pubkey;
    let script = make_funding_redeemscript(&directed.broadcaster_pubkeys().funding_pubkey, &funding_key);
    let trusted = commitment.trust();
    let sighash = trusted.built_transaction().get_sighash_all(&script, parameters.channel_value_satoshis);
    if secp().verify_ecdsa(&sighash, &signatures.commitment, &funding_key).is_err() {
        return Ok(Err("the counterparty's signature on the commitment is not valid".into()));
    }
    let htlcs = commitment.nondust_htlcs();
    if htlcs.len() != signatures.htlcs.len() {
        return Ok(Err(format!("{} HTLC signatures for {} HTLCs", signatures.htlcs.len(), htlcs.len())));
    }
    let htlc_key = trusted.keys().countersignatory_htlc_key.to_public_key();
    for (i, (htlc, signature)) in htlcs.iter().zip(&signatures.htlcs).enumerate() {
        let sighash = second_level_sighash(&directed, commitment, htlc)?;
        if secp().verify_ecdsa(&sighash, signature, &htlc_key).is_err() {
            return Ok(Err(format!("the counterparty's signature on HTLC {i} is not valid")));
        }
    }
    Ok(Ok(()))
}

/// The digest that the party that does not own `commitment` signs for one of its HTLCs.
pub(super) fn second_level_sighash(
    directed: &DirectedChannelTransactionParameters,
    commitment: &CommitmentTransaction,
    htlc: &HTLCOutputInCommitment,
) -> Result<Message, Error> {
    let trusted = commitment.trust();
    let keys = trusted.keys();
    let channel_type = directed.channel_type_features();
    let transaction = build_htlc_transaction(
        &trusted.txid(),
        commitment.negotiated_feerate_per_kw(),
        directed.contest_delay(),
        htlc,
        channel_type,
        &keys.broadcaster_delayed_payment_key,
        &keys.revocation_key,
    );
    let script = get_htlc_redeemscript(htlc, channel_type, keys);
    // With anchors, the owner adds inputs and outputs to pay the fee (BOLT 3).
    let kind = if channel_type.supports_anchors_zero_fee_htlc_tx() {
        EcdsaSighashType::SinglePlusAnyoneCanPay
    } else {
        EcdsaSighashType::All
    };
    SighashCache::new(&transaction)
        .p2wsh_signature_hash(0, &script, htlc.to_bitcoin_amount(), kind)
        .map(Message::from)
        .map_err(|error| Error::Internal(error.to_string()))
}
