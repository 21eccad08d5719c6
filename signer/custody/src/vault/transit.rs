//! Creates and opens the sealed seed. The seed itself never goes to Vault.
//!
//! `init` calls `datakey/plaintext` and `decrypt`, and each start calls `decrypt` once. Nothing calls `encrypt`, which
//! can create a missing key. Vault binds a data key to no context, so only the file's header binds it to the node.

use std::path::Path;

use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::{Network, secp256k1::PublicKey};
use holdfast_custody_config::VaultCustody;
use holdfast_signer_keys::{Seed, error::CustodyError, random};
use serde_json::json;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::{
    lockout::Refusals,
    session::{self, Answer, Session},
};
use crate::{
    seed::sealed::{self, Header, Lock, SealedSeed, TransitKey},
    seed_only::SeedOnly,
};

const NAME: &str = "vault";
const FILE: &str = "seed.sealed";

/// Decrypts the sealed seed, and checks that it has the keys of `node_id`.
pub fn open(
    config: &VaultCustody,
    network: Network,
    data_dir: &Path,
    node_id: &PublicKey,
) -> Result<SeedOnly, CustodyError> {
    let path = data_dir.join(FILE);
    let fail = |why: &str| CustodyError::Wrong(format!("sealed seed {} {why}", path.display()));
    let sealed = SealedSeed::read(&path, network, node_id)?;
    let Lock::Vault(lock) = &sealed.header.lock else {
        return Err(fail("is not sealed by a key of Vault"));
    };
    // The configuration chooses the key, because an administrator can move a mount.
    let refusals = Refusals::in_folder(data_dir);
    let data_key = match session::run(config, &refusals, async |session| decrypt(session, &lock.data_key).await) {
        Err(CustodyError::Wrong(why)) if lock.mount != config.mount || lock.key != config.key => {
            let TransitKey { mount, key, .. } = lock;
            return Err(fail(&format!(
                "was sealed by key {key} of mount {mount}, which is not the configured one: {why}"
            )));
        }
        data_key => data_key?,
    };
    let seed = sealed.open(&data_key).ok_or_else(|| fail("does not open: the file was changed"))?;
    let backend = SeedOnly::new(NAME, &seed)?;
    match backend.node_id() == *node_id {
        true => Ok(backend),
        false => Err(fail(&format!("gives node id {}, not the recorded {node_id}", backend.node_id()))),
    }
}

/// Encrypts a fresh seed. Fails if the file exists.
pub fn init(config: &VaultCustody, network: Network, data_dir: &Path) -> Result<SeedOnly, CustodyError> {
    import(config, network, data_dir, random()?)
}

/// Like [`init`], for an existing seed. Writes nothing before Vault has proved that it can decrypt the data key.
pub fn import(config: &VaultCustody, network: Network, data_dir: &Path, seed: Seed) -> Result<SeedOnly, CustodyError> {
    let path = data_dir.join(FILE);
    sealed::refuse_existing(&path)?;
    let backend = SeedOnly::new(NAME, &seed)?;
    let (encrypted, data_key) = session::run(config, &Refusals::in_folder(data_dir), async |session| {
        let made = session.transit("datakey/plaintext", json!({"bits": 256})).await?;
        let encrypted = made.text("/data/ciphertext")?.to_owned();
        let data_key = data_key(&made)?;
        match decrypt(session, &encrypted).await?.as_slice().ct_eq(data_key.as_slice()).into() {
            true => Ok((encrypted, data_key)),
            false => Err(CustodyError::Wrong("Vault decrypts its own ciphertext to something else".into())),
        }
    })?;
    let lock = Lock::Vault(TransitKey { mount: config.mount.clone(), key: config.key.clone(), data_key: encrypted });
    SealedSeed::seal(Header { network, node_id: backend.node_id(), lock }, &data_key, &seed)?.create(&path)?;
    Ok(backend)
}

async fn decrypt(session: &Session<'_>, encrypted: &str) -> Result<Zeroizing<[u8; 32]>, CustodyError> {
    data_key(&session.transit("decrypt", json!({"ciphertext": encrypted})).await?)
}

fn data_key(answer: &Answer) -> Result<Zeroizing<[u8; 32]>, CustodyError> {
    let mut data_key = Zeroizing::new([0; 32]);
    match BASE64_STANDARD.decode_slice(answer.text("/data/plaintext")?, data_key.as_mut_slice()) {
        Ok(32) => Ok(data_key),
        _ => Err(CustodyError::Wrong("Vault returned a data key that does not have 32 bytes".into())),
    }
}
