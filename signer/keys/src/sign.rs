//! One way to sign, for every key derived from the seed.

use bitcoin::{
    Amount, CompressedPublicKey, EcdsaSighashType, Script, ScriptBuf, Transaction,
    key::TapTweak,
    secp256k1::{Keypair, Message, PublicKey, ecdsa::Signature, schnorr},
    sighash::SighashCache,
};
use holdfast_proto::error::Error;

use super::{secp::secp, secret::Secret};

/// Signs with RFC 6979 and low R, as LDK does, and verifies the result under the key's own `public` key: a faulty
/// signature could reveal the key.
pub(super) fn sign(message: &Message, key: &Secret, public: &PublicKey) -> Result<Signature, Error> {
    let signature = secp().sign_ecdsa_low_r(message, key.expose());
    secp().verify_ecdsa(message, &signature, public).map_err(|_| faulty())?;
    Ok(signature)
}

/// The same for a taproot output without scripts. It uses no randomness, so that every signer gives one answer (P5).
pub(super) fn sign_key_path(message: &Message, key: &Secret) -> Result<schnorr::Signature, Error> {
    let mut pair = Keypair::from_secret_key(secp(), key.expose());
    pair = pair.tap_tweak(secp(), None).into();
    let (signature, (public, _)) = (secp().sign_schnorr_no_aux_rand(message, &pair), pair.x_only_public_key());
    pair.non_secure_erase();
    secp().verify_schnorr(&signature, message, &public).map_err(|_| faulty())?;
    Ok(signature)
}

fn faulty() -> Error {
    Error::Internal("a fresh signature does not verify: faulty hardware?".into())
}

/// The script of an output that `key` alone can spend.
pub(super) fn p2wpkh(key: &PublicKey) -> ScriptBuf {
    ScriptBuf::new_p2wpkh(&CompressedPublicKey(*key).wpubkey_hash())
}

/// Signs input `input`, which spends a P2WSH output of `value` with `script`.
pub(super) fn sign_p2wsh(
    transaction: &Transaction,
    input: usize,
    script: &Script,
    value: Amount,
    key: &Secret,
) -> Result<Signature, Error> {
    sign(&p2wsh_sighash(transaction, input, script, value)?, key, &key.public_key())
}

/// The digest that a signature on such an input signs. It commits to everything (SIGHASH_ALL).
pub(super) fn p2wsh_sighash(
    transaction: &Transaction,
    input: usize,
    script: &Script,
    value: Amount,
) -> Result<Message, Error> {
    SighashCache::new(transaction)
        .p2wsh_signature_hash(input, script, value, EcdsaSighashType::All)
        .map(Message::from)
        .map_err(|error| Error::misuse("input_index", error.to_string()))
}
