//! Conversions that both channels and keys need.

use bitcoin::{Block, Psbt, Transaction, VarInt, Witness, consensus::serialize, secp256k1::ecdsa::Signature};
use holdfast_proto::{error::Error, lightning::parse, signer::v1, signers::LARGEST_REQUEST};

use crate::session::not_ours;

pub(crate) fn signature(answer: v1::SignatureResponse) -> Result<Signature, Error> {
    parse::signature("signature", &answer.signature).map_err(not_ours)
}

/// Encodes a transaction without its witnesses. The signer does not read them, and they can contain preimages.
pub(crate) fn without_witnesses(transaction: &Transaction) -> Vec<u8> {
    let mut bare = transaction.clone();
    for input in &mut bare.input {
        input.witness = Witness::new();
    }
    serialize(&bare)
}

/// Encodes a PSBT without the witnesses of the transactions that it spends, which can be four times as large as the rest.
/// Fails if no signer would read it, so that the caller does not repeat it in vain.
pub(crate) fn psbt_for_signer(psbt: &Psbt) -> Result<Vec<u8>, Error> {
    // The request's other fields need a few bytes.
    const MOST: usize = LARGEST_REQUEST - 64;
    let mut psbt = psbt.clone();
    let spent = psbt.inputs.iter_mut().filter_map(|input| input.non_witness_utxo.as_mut());
    spent.flat_map(|transaction| &mut transaction.input).for_each(|input| input.witness = Witness::new());
    let bytes = psbt.serialize();
    if bytes.len() > MOST {
        let (coins, size) = (psbt.inputs.len(), bytes.len());
        let why = format!(
            "its {coins} UTXOs come from transactions of {size} bytes, and a signer reads at most {MOST}: spend fewer \
             UTXOs at once, by sending smaller amounts"
        );
        return Err(Error::misuse("psbt", why));
    }
    Ok(bytes)
}

/// Like [`without_witnesses`], for a whole block.
pub(crate) fn block_without_witnesses(block: &Block) -> Vec<u8> {
    let mut bytes = serialize(&block.header);
    bytes.extend(serialize(&VarInt::from(block.txdata.len())));
    bytes.extend(block.txdata.iter().flat_map(without_witnesses));
    bytes
}
