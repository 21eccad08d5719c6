//! Creates and opens the configured backend.

use std::{path::Path, sync::Arc};

use bitcoin::{Network, secp256k1::PublicKey};
use holdfast_signer_harden::Allowed;
use holdfast_signer_keys::{NodeIdentity, Seed, SeedIdentity, error::CustodyError};

#[cfg(feature = "aws")]
use super::aws::{
    kms,
    secrets_manager::{self, Missing},
};
use super::{
    CustodyConfig,
    aws::{allow_start, pinned::PinnedVersion},
    backend::{Custody, IdentityPlace},
    file,
    pkcs11::{self, Pkcs11Backend, TokenLock},
    vault,
};

/// Opens the configured backend, and checks that it has the keys of `node_id`, which `init` recorded. Never creates
/// anything: a missing key or file is an error (P8).
pub fn open(
    config: &CustodyConfig,
    network: Network,
    data_dir: &Path,
    node_id: &PublicKey,
) -> Result<Arc<dyn Custody>, CustodyError> {
    Ok(match config {
        CustodyConfig::File(config) => Arc::new(file::open(config, network, node_id)?),
        CustodyConfig::Pkcs11(config) => Arc::new(Pkcs11Backend::open(config, network, data_dir, node_id)?),
        #[cfg(feature = "aws")]
        CustodyConfig::AwsKms(config) => Arc::new(kms::open(config, network, data_dir, node_id)?),
        #[cfg(feature = "aws")]
        CustodyConfig::AwsSecretsManager(config) => {
            Arc::new(secrets_manager::open(config, network, data_dir, node_id, Missing::Reported)?)
        }
        #[cfg(not(feature = "aws"))]
        CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) => return Err(super::aws::left_out()),
        #[cfg(feature = "vault")]
        CustodyConfig::Vault(config) => Arc::new(vault::transit::open(config, network, data_dir, node_id)?),
        #[cfg(not(feature = "vault"))]
        CustodyConfig::Vault(_) => return Err(vault::left_out()),
    })
}

/// Adds what a confined process needs to open the keys.
pub fn allow(config: &CustodyConfig, allowed: &mut Allowed) {
    match config {
        CustodyConfig::File(file) => {
            allowed.read_replaceable(&file.path);
            allowed.read_replaceable(&file.passphrase_file);
        }
        CustodyConfig::Pkcs11(token) => pkcs11::allow(token, allowed),
        CustodyConfig::AwsKms(kms) => allow_start(allowed, &kms.access()),
        CustodyConfig::AwsSecretsManager(secret) => allow_start(allowed, &secret.access()),
        CustodyConfig::Vault(config) => vault::allow_start(allowed, config),
    }
}

/// Like [`open`], for keys that were just created. Waits for a backend that shows them only after a while.
pub fn open_new(
    config: &CustodyConfig,
    network: Network,
    data_dir: &Path,
    node_id: &PublicKey,
) -> Result<Arc<dyn Custody>, CustodyError> {
    match config {
        #[cfg(feature = "aws")]
        CustodyConfig::AwsSecretsManager(config) => {
            Ok(Arc::new(secrets_manager::open(config, network, data_dir, node_id, Missing::Awaited)?))
        }
        _ => open(config, network, data_dir, node_id),
    }
}

/// Creates the keys, and opens them. Fails if any of them exists.
pub fn init(config: &CustodyConfig, network: Network, data_dir: &Path) -> Result<Arc<dyn Custody>, CustodyError> {
    let place = match config {
        CustodyConfig::Pkcs11(_) => IdentityPlace::Token,
        _ => IdentityPlace::Sealed,
    };
    init_with_identity(config, network, data_dir, place)
}

/// Like [`init`], with a choice of where the node key is. The sealed seed's header records the choice.
pub fn init_with_identity(
    config: &CustodyConfig,
    network: Network,
    data_dir: &Path,
    place: IdentityPlace,
) -> Result<Arc<dyn Custody>, CustodyError> {
    if place == IdentityPlace::Token && !matches!(config, CustodyConfig::Pkcs11(_)) {
        let why = "only backend \"pkcs11\" has a token for the node key: use --identity sealed";
        return Err(CustodyError::Wrong(why.into()));
    }
    Ok(match config {
        CustodyConfig::File(config) => Arc::new(file::init(config, network)?),
        CustodyConfig::Pkcs11(config) => Arc::new(Pkcs11Backend::init(config, network, data_dir, place)?),
        #[cfg(feature = "aws")]
        CustodyConfig::AwsKms(config) => Arc::new(kms::init(config, network, data_dir)?),
        #[cfg(feature = "aws")]
        CustodyConfig::AwsSecretsManager(config) => Arc::new(secrets_manager::init(config, network, data_dir)?),
        #[cfg(not(feature = "aws"))]
        CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) => return Err(super::aws::left_out()),
        #[cfg(feature = "vault")]
        CustodyConfig::Vault(config) => Arc::new(vault::transit::init(config, network, data_dir)?),
        #[cfg(not(feature = "vault"))]
        CustodyConfig::Vault(_) => return Err(vault::left_out()),
    })
}

/// Stores an existing seed, and opens it. Fails if any of the keys exists. The node key derives from the seed.
pub fn import(
    config: &CustodyConfig,
    network: Network,
    data_dir: &Path,
    seed: Seed,
) -> Result<Arc<dyn Custody>, CustodyError> {
    Ok(match config {
        CustodyConfig::File(config) => Arc::new(file::import(config, network, seed)?),
        CustodyConfig::Pkcs11(config) => Arc::new(Pkcs11Backend::import(config, network, data_dir, seed)?),
        #[cfg(feature = "aws")]
        CustodyConfig::AwsKms(config) => Arc::new(kms::import(config, network, data_dir, seed)?),
        #[cfg(feature = "aws")]
        CustodyConfig::AwsSecretsManager(config) => Arc::new(secrets_manager::import(config, network, data_dir, seed)?),
        #[cfg(not(feature = "aws"))]
        CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) => return Err(super::aws::left_out()),
        #[cfg(feature = "vault")]
        CustodyConfig::Vault(config) => Arc::new(vault::transit::import(config, network, data_dir, seed)?),
        #[cfg(not(feature = "vault"))]
        CustodyConfig::Vault(_) => return Err(vault::left_out()),
    })
}

/// Stores the seed of `node_id` in a backend that may have held it before. A token keeps the keys that it has.
pub fn restore(
    config: &CustodyConfig,
    network: Network,
    data_dir: &Path,
    node_id: &PublicKey,
    seed: &Seed,
) -> Result<(), CustodyError> {
    if let CustodyConfig::Pkcs11(token) = config
        && Pkcs11Backend::adopt(token, network, data_dir, *node_id, seed.clone())?
    {
        return Ok(());
    }
    if SeedIdentity::new(seed)?.public_key() != *node_id {
        return Err(CustodyError::Wrong(format!(
            "the key of node {node_id} was made in a PKCS#11 token, and the configured backend does not have it: \
             configure that token or a clone. If none is left, --as-another-node recovers the money"
        )));
    }
    PinnedVersion::remove_if_unusable(data_dir, network, node_id)?;
    import(config, network, data_dir, seed.clone()).map(drop)
}

/// Replaces the configured passphrase or PIN with the one in the file `new`, unless that has happened already. Keep
/// the result until the configured file has the new PIN, so that no other process tries the old one.
pub fn change_secret(
    config: &CustodyConfig,
    network: Network,
    node_id: &PublicKey,
    new: &Path,
) -> Result<Option<TokenLock>, CustodyError> {
    match config {
        CustodyConfig::File(config) => file::change_passphrase(config, network, node_id, new).map(|()| None),
        CustodyConfig::Pkcs11(config) => Pkcs11Backend::change_pin(config, new),
        CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) => {
            Err(CustodyError::Wrong("AWS has no passphrase or PIN".into()))
        }
        CustodyConfig::Vault(_) => Err(CustodyError::Wrong("Vault has no passphrase or PIN".into())),
    }
}
