//! Parses one value of one field. Each error names the field.

use bitcoin::{
    Amount, ScriptBuf, Transaction, TxOut, Txid, Weight,
    hashes::Hash,
    secp256k1::{PublicKey, Scalar, SecretKey, ecdsa::Signature},
};
use lightning::{
    chain::transaction::OutPoint,
    types::payment::{PaymentHash, PaymentPreimage},
};

use crate::{error::Error, signer::v1};

/// From here on, nLockTime means a time and not a height (BIP 65).
const LOCK_TIME_THRESHOLD: u32 = 500_000_000;

/// A required sub-message.
pub fn required<'a, T>(field: &str, value: &'a Option<T>) -> Result<&'a T, Error> {
    value.as_ref().ok_or_else(|| Error::misuse(field, "is missing"))
}

pub fn array<const N: usize>(field: &str, bytes: &[u8]) -> Result<[u8; N], Error> {
    bytes.try_into().map_err(|_| Error::misuse(field, format!("must be {N} bytes, is {}", bytes.len())))
}

/// A compressed point on the curve.
pub fn public_key(field: &str, bytes: &[u8]) -> Result<PublicKey, Error> {
    let bytes: [u8; 33] = array(field, bytes)?;
    PublicKey::from_slice(&bytes).map_err(|_| Error::misuse(field, "is not a point of secp256k1"))
}

pub fn secret_key(field: &str, bytes: &[u8]) -> Result<SecretKey, Error> {
    if bytes.len() != 32 {
        return Err(Error::misuse(field, format!("must be 32 bytes, is {}", bytes.len())));
    }
    SecretKey::from_slice(bytes).map_err(|_| Error::misuse(field, "is not a secret key of secp256k1"))
}

/// A number to multiply a key with. It must be below the curve's order and not zero.
pub fn tweak(field: &str, bytes: &[u8]) -> Result<Scalar, Error> {
    let scalar = Scalar::from_be_bytes(array(field, bytes)?)
        .map_err(|_| Error::misuse(field, "is not below the order of secp256k1"))?;
    if scalar == Scalar::ZERO {
        return Err(Error::misuse(field, "is zero"));
    }
    Ok(scalar)
}

/// r || s. The contract demands a low s.
pub fn signature(field: &str, bytes: &[u8]) -> Result<Signature, Error> {
    let bytes: [u8; 64] = array(field, bytes)?;
    let signature =
        Signature::from_compact(&bytes).map_err(|_| Error::misuse(field, "is not a signature: r or s is too large"))?;
    let mut low_s = signature;
    low_s.normalize_s();
    if low_s != signature {
        return Err(Error::misuse(field, "has a high s"));
    }
    Ok(signature)
}

pub fn signatures(field: &str, list: &[Vec<u8>]) -> Result<Vec<Signature>, Error> {
    each(field, list, |bytes| signature("", bytes))
}

pub fn payment_hash(field: &str, bytes: &[u8]) -> Result<PaymentHash, Error> {
    array(field, bytes).map(PaymentHash)
}

pub fn preimages(field: &str, list: &[Vec<u8>]) -> Result<Vec<PaymentPreimage>, Error> {
    each(field, list, |bytes| array("", bytes).map(PaymentPreimage))
}

pub fn txid(field: &str, bytes: &[u8]) -> Result<Txid, Error> {
    array(field, bytes).map(Txid::from_byte_array)
}

/// An outpoint. Its index must have 16 bits, as in BOLT 2.
pub fn outpoint(field: &str, wire: &v1::OutPoint) -> Result<OutPoint, Error> {
    let index = u16::try_from(wire.vout).map_err(|_| Error::misuse(format!("{field}.vout"), "exceeds 65535"))?;
    Ok(OutPoint { txid: txid(&format!("{field}.txid"), &wire.txid)?, index })
}

/// An amount of at most 21 million bitcoin.
pub fn amount(field: &str, sat: u64) -> Result<Amount, Error> {
    let amount = Amount::from_sat(sat);
    if amount > Amount::MAX_MONEY {
        return Err(Error::misuse(field, "exceeds 21 million bitcoin"));
    }
    Ok(amount)
}

/// A script of at most 10,000 bytes, the limit of Bitcoin's interpreter.
pub fn script(field: &str, bytes: &[u8]) -> Result<ScriptBuf, Error> {
    if bytes.len() > 10_000 {
        return Err(Error::misuse(field, "is longer than 10000 bytes"));
    }
    Ok(ScriptBuf::from_bytes(bytes.to_vec()))
}

pub fn tx_out(field: &str, wire: &v1::TxOut) -> Result<TxOut, Error> {
    Ok(TxOut {
        value: amount(&format!("{field}.value_sat"), wire.value_sat)?,
        script_pubkey: script(&format!("{field}.script_pubkey"), &wire.script_pubkey)?,
    })
}

/// A block height, not a time.
pub fn block_height(field: &str, height: u32) -> Result<u32, Error> {
    if height >= LOCK_TIME_THRESHOLD {
        return Err(Error::misuse(field, "is a time and not a block height"));
    }
    Ok(height)
}

pub fn blocks(field: &str, count: u32) -> Result<u16, Error> {
    u16::try_from(count).map_err(|_| Error::misuse(field, "exceeds 65535 blocks"))
}

/// A transaction that fits a block, with at least one input and one output.
pub fn transaction(field: &str, bytes: &[u8]) -> Result<Transaction, Error> {
    let wrong = |why: &str| Error::misuse(field, why);
    let transaction: Transaction =
        bitcoin::consensus::deserialize(bytes).map_err(|_| wrong("is not a transaction in consensus encoding"))?;
    if transaction.input.is_empty() || transaction.output.is_empty() {
        return Err(wrong("has no inputs or no outputs"));
    }
    if transaction.weight() > Weight::MAX_BLOCK {
        return Err(wrong("is heavier than a block"));
    }
    let mut total = Amount::ZERO;
    for output in &transaction.output {
        total = total
            .checked_add(output.value)
            .filter(|total| *total <= Amount::MAX_MONEY)
            .ok_or_else(|| wrong("pays more than 21 million bitcoin"))?;
    }
    Ok(transaction)
}

/// A transaction, and the index of one of its inputs.
pub fn transaction_input(
    field: &str,
    bytes: &[u8],
    index_field: &str,
    index: u32,
) -> Result<(Transaction, usize), Error> {
    let transaction = transaction(field, bytes)?;
    let input = index as usize;
    if input >= transaction.input.len() {
        return Err(Error::misuse(index_field, format!("the transaction has {} inputs", transaction.input.len())));
    }
    Ok((transaction, input))
}

/// Parses each item of a list. The errors of `parse` name a path within the item, so that only a failure has to build the
/// whole path.
pub(super) fn each<W, T>(field: &str, list: &[W], parse: impl Fn(&W) -> Result<T, Error>) -> Result<Vec<T>, Error> {
    list.iter()
        .enumerate()
        .map(|(i, item)| parse(item).map_err(|error| within(&format!("{field}[{i}]"), error)))
        .collect()
}

/// Puts `path` in front of the field that an error names.
pub(super) fn within(path: &str, error: Error) -> Error {
    match error {
        Error::Misuse { field, why, .. } => Error::misuse(format!("{path}{field}"), why),
        other => other,
    }
}
