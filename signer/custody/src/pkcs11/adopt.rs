//! Seals the seed again with the keys that a token still has, after the sealed seed was lost.

use std::{path::Path, time::Instant};

use bitcoin::{Network, secp256k1::PublicKey};
use cryptoki::{
    object::{Attribute, AttributeType, ObjectClass, ObjectHandle},
    session::Session,
};
use holdfast_signer_keys::{Seed, secp};

use super::{
    Pkcs11Custody,
    ecdh::fresh_key,
    error::CallError,
    login::{Pin, find_token},
    module::Module,
    objects,
    seal::{seal_aes, seal_ecdh},
};
use crate::seed::sealed::{Header, Lock, SealedSeed, TokenCipher, TokenKeys};

/// Returns whether the token has a sealing key with our label. Changes nothing in the token.
pub fn adopt(
    config: &Pkcs11Custody,
    network: Network,
    path: &Path,
    node_id: PublicKey,
    seed: &Seed,
    deadline: Instant,
) -> Result<bool, CallError> {
    let module = Module::of(&config.module);
    let entered = module.enter(deadline)?.exclusive(deadline)?;
    let (slot, _) = find_token(&entered, &config.token)?;
    let session = entered.library.open_rw_session(slot)?;
    Pin::new(config.pin_file.clone()).log_in(&entered.library, slot, &session)?;

    let identity_id =
        find(&session, ObjectClass::PRIVATE_KEY, &objects::identity_label(&config.label))?.map(|key| key.1);
    // The seed must not meet a key that could be copied, or that is another node's.
    let header = |seal_id, cipher| {
        let keys = TokenKeys { identity_id, seal_id, cipher };
        objects::Keys::find(&session, &config.label, &keys, &node_id)?;
        Ok::<_, CallError>(Header { network, node_id, lock: Lock::Token(keys) })
    };
    let label = objects::seal_label(&config.label);
    let ((nonce, ciphertext), header) = if let Some((key, id)) = find(&session, ObjectClass::SECRET_KEY, &label)? {
        let header = header(id, TokenCipher::AesGcm)?;
        (seal_aes(&session, key, &header.associated_data(), seed)?, header)
    } else if let Some((key, id)) = find(&session, ObjectClass::PUBLIC_KEY, &label)? {
        let (to, ephemeral) = (objects::public_key(&session, key, &label)?, fresh_key()?);
        let header = header(id, TokenCipher::Ecdh { ephemeral: ephemeral.public_key(secp()) })?;
        (seal_ecdh(&ephemeral, &to, &header.associated_data(), seed)?, header)
    } else {
        return Ok(false);
    };
    let sealed = SealedSeed { header, nonce, ciphertext };
    sealed.create(path)?;
    Ok(true)
}

/// The key with this label, and its CKA_ID.
fn find(session: &Session, class: ObjectClass, label: &str) -> Result<Option<(ObjectHandle, [u8; 16])>, CallError> {
    let template = [Attribute::Token(true), Attribute::Class(class), Attribute::Label(label.into())];
    let key = match session.find_objects(&template)?[..] {
        [] => return Ok(None),
        [key] => key,
        _ => return Err(CallError::refused(format!("the PKCS#11 token has more than one key {label}"))),
    };
    let id = match &session.get_attributes(key, &[AttributeType::Id])?[..] {
        [Attribute::Id(id)] => id.as_slice().try_into().ok(),
        _ => None,
    };
    let id =
        id.ok_or_else(|| CallError::refused(format!("the PKCS#11 token's key {label} was not made by Holdfast")))?;
    Ok(Some((key, id)))
}
