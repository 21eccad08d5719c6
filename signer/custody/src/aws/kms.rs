//! The seed in a file, encrypted with a data key that only AWS KMS can decrypt.
//!
//! The seed itself never goes to AWS. KMS creates the data key, and decrypts it for callers that have the permission
//! `kms:Decrypt` and send the right network and node (the encryption context). `init` calls `GenerateDataKey` and
//! `Decrypt`, each start calls `Decrypt` once.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
};

use aws_sdk_kms::primitives::Blob;
use bitcoin::{Network, secp256k1::PublicKey};
use holdfast_custody_config::aws::{AccountId, AwsKmsCustody, KeyArn, KeyName};
use holdfast_signer_keys::{Seed, error::CustodyError, random};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::{
    error,
    session::{self, Session},
};
use crate::{
    seed::sealed::{self, DataKey, Header, Lock, SealedSeed},
    seed_only::SeedOnly,
};

const NAME: &str = "aws-kms";
const SERVICE: &str = "AWS KMS";
/// The version of the encryption context.
const CONTEXT_VERSION: &str = "1";

/// Decrypts the sealed seed, and checks that it has the keys of `node_id`.
pub fn open(
    config: &AwsKmsCustody,
    network: Network,
    data_dir: &Path,
    node_id: &PublicKey,
) -> Result<SeedOnly, CustodyError> {
    let path = sealed_path(data_dir);
    let sealed = SealedSeed::read(&path, network, node_id)?;
    let Lock::Kms(lock) = &sealed.header.lock else {
        return Err(fail(&path, "is not sealed by a key of AWS KMS"));
    };
    let sealed_by: KeyArn = lock.key.parse().map_err(|why: String| fail(&path, &why))?;
    let key = config.key.for_seed_of(&sealed_by).ok_or_else(|| {
        let named = config.key.as_str();
        fail(&path, &format!("was sealed by KMS key {}, and the configuration names {named}", lock.key))
    })?;
    let context = encryption_context(network, node_id);
    let data_key = session::run(SERVICE, &config.access(), key.as_str(), async |session| {
        decrypt(session, &key, &lock.data_key, context).await
    })?;
    let seed = sealed.open(&data_key).ok_or_else(|| fail(&path, "does not open: the file was changed"))?;
    let backend = SeedOnly::new(NAME, &seed)?;
    match backend.node_id() == *node_id {
        true => Ok(backend),
        false => Err(fail(&path, &format!("gives node id {}, not the recorded {node_id}", backend.node_id()))),
    }
}

/// Encrypts a fresh seed. Fails if the file exists.
pub fn init(config: &AwsKmsCustody, network: Network, data_dir: &Path) -> Result<SeedOnly, CustodyError> {
    import(config, network, data_dir, random()?)
}

/// Like [`init`], for an existing seed. Writes nothing before KMS has proved that it can decrypt the data key.
pub fn import(config: &AwsKmsCustody, network: Network, data_dir: &Path, seed: Seed) -> Result<SeedOnly, CustodyError> {
    let path = sealed_path(data_dir);
    sealed::refuse_existing(&path)?;
    let account = config.account().map_err(CustodyError::Wrong)?;
    let backend = SeedOnly::new(NAME, &seed)?;
    let context = encryption_context(network, &backend.node_id());
    let (lock, data_key) = session::run(SERVICE, &config.access(), config.key.as_str(), async |session| {
        let (key, lock, data_key) = generate(session, &config.key, &account, context.clone()).await?;
        let decrypted = decrypt(session, &key, &lock.data_key, context).await?;
        match decrypted.as_slice().ct_eq(data_key.as_slice()).into() {
            true => Ok((lock, data_key)),
            false => Err(CustodyError::Wrong(format!("KMS key {key} decrypts its own ciphertext to something else"))),
        }
    })?;
    let header = Header { network, node_id: backend.node_id(), lock: Lock::Kms(lock) };
    SealedSeed::seal(header, &data_key, &seed)?.create(&path)?;
    Ok(backend)
}

fn sealed_path(data_dir: &Path) -> PathBuf {
    data_dir.join("seed.sealed")
}

/// The encryption context. KMS binds the data key to it and shows it in the audit log. A key policy may require each
/// value.
fn encryption_context(network: Network, node_id: &PublicKey) -> HashMap<String, String> {
    let pairs =
        [("network", network.to_string()), ("node-id", node_id.to_string()), ("version", CONTEXT_VERSION.to_owned())];
    pairs.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Creates a data key under a KMS key of `account`. Returns the ARN of the KMS key, and the data key both encrypted and
/// in plaintext.
async fn generate(
    session: &Session,
    key: &KeyName,
    account: &AccountId,
    context: HashMap<String, String>,
) -> Result<(KeyArn, DataKey, Zeroizing<[u8; 32]>), CustodyError> {
    let request = session.kms().generate_data_key().key_id(key.as_str()).number_of_bytes(32);
    let mut made = request
        .set_encryption_context(Some(context))
        .send()
        .await
        .map_err(|e| error::kms("GenerateDataKey", key.as_str(), e))?;
    let open = data_key(key.as_str(), made.plaintext.take())?;
    let answer = |what: &str| error::incomplete(key.as_str(), what);
    let arn = made.key_id.take().ok_or_else(|| answer("its ARN"))?;
    account.check(&arn).map_err(CustodyError::Wrong)?;
    let sealed = made.ciphertext_blob.take().ok_or_else(|| answer("an encrypted data key"))?.into_inner();
    // From now on, use this key, even if an alias moves to another one.
    let key: KeyArn = arn.parse().map_err(CustodyError::Wrong)?;
    let lock = DataKey { key: key.to_string(), data_key: sealed };
    Ok((key, lock, open))
}

async fn decrypt(
    session: &Session,
    key: &KeyArn,
    sealed: &[u8],
    context: HashMap<String, String>,
) -> Result<Zeroizing<[u8; 32]>, CustodyError> {
    let request = session.kms().decrypt().key_id(key.as_str()).ciphertext_blob(Blob::new(sealed));
    let mut opened = request
        .set_encryption_context(Some(context))
        .send()
        .await
        .map_err(|e| error::kms("Decrypt", key.as_str(), e))?;
    let data_key = data_key(key.as_str(), opened.plaintext.take())?;
    match opened.key_id.as_deref() == Some(key.as_str()) {
        true => Ok(data_key),
        false => {
            let other = opened.key_id.as_deref().unwrap_or("an unnamed key");
            Err(CustodyError::Wrong(format!("the request was for KMS key {key}, but {other} answered")))
        }
    }
}

/// Moves a key out of the SDK's answer, so that its copy is overwritten.
fn data_key(key: &str, plaintext: Option<Blob>) -> Result<Zeroizing<[u8; 32]>, CustodyError> {
    let bytes = Zeroizing::new(plaintext.ok_or_else(|| error::incomplete(key, "a data key"))?.into_inner());
    let mut data_key = Zeroizing::new([0; 32]);
    match bytes.len() == data_key.len() {
        true => data_key.copy_from_slice(&bytes),
        false => {
            let length = bytes.len();
            return Err(CustodyError::Wrong(format!(
                "KMS key {key} returned a data key of {length} bytes, must be 32"
            )));
        }
    }
    Ok(data_key)
}

fn fail(path: &Path, why: &str) -> CustodyError {
    CustodyError::Wrong(format!("sealed seed {} {why}", path.display()))
}
