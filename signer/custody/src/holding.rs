//! Lists what contains a seed or can decrypt it, so that an operator can remove it after the seed has moved.
//!
//! Two configurations can name one key in different ways, and an alias can move to another key. So keys and secrets are
//! identified by what the backend has recorded, and never by their configured names. Only Vault has no aliases.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use holdfast_custody_config::aws::KeyArn;
use holdfast_signer_keys::error::CustodyError;
use subtle::ConstantTimeEq;

use super::{CustodyConfig, aws::pinned::PinnedVersion, describe};
use crate::{
    private_file,
    seed::sealed::{Lock, SealedSeed},
};

/// One thing that a backend needs to open the seed.
pub enum Holding {
    SealedSeed(PathBuf),
    Passphrase(PathBuf),
    TokenKey { token: String, label: String, id: [u8; 16] },
    KmsKey(KeyArn),
    Secret { arn: String },
    TransitKey { mount: String, key: String },
}

impl Holding {
    /// Lists the holdings of a backend that has just been opened.
    pub fn all(config: &CustodyConfig, data_dir: &Path) -> Result<Vec<Self>, CustodyError> {
        let Some(path) = describe::backend(config, data_dir).sealed else {
            return Ok(Vec::from_iter(PinnedVersion::show(data_dir)?.map(|pin| Self::Secret { arn: pin.secret_arn })));
        };
        let key = match (config, SealedSeed::read_any(&path)?.header.lock) {
            (CustodyConfig::File(file), Lock::Passphrase(_)) => Self::Passphrase(file.passphrase_file.clone()),
            (CustodyConfig::Pkcs11(token), Lock::Token(keys)) => {
                Self::TokenKey { token: token.token.to_string(), label: token.label.clone(), id: keys.seal_id }
            }
            (CustodyConfig::AwsKms(_), Lock::Kms(lock)) => Self::KmsKey(lock.key.parse().map_err(CustodyError::Wrong)?),
            (CustodyConfig::Vault(vault), Lock::Vault(_)) => {
                Self::TransitKey { mount: vault.mount.clone(), key: vault.key.clone() }
            }
            _ => return Err(CustodyError::Wrong(format!("sealed seed {} is of another backend", path.display()))),
        };
        // Removing or replacing a link leaves the file that it leads to.
        let target = if path.is_symlink() { path.canonicalize().ok() } else { None };
        Ok([path].into_iter().chain(target).map(Self::SealedSeed).chain([key]).collect())
    }

    /// Whether another backend, which has just been opened, may need this too. In doubt, it does.
    pub fn may_be_needed_by(&self, config: &CustodyConfig, data_dir: &Path) -> bool {
        match (self, config) {
            (Self::Passphrase(file), CustodyConfig::Pkcs11(token)) => may_have_same_secret(file, &token.pin_file),
            #[cfg(feature = "aws")]
            (Self::KmsKey(key), CustodyConfig::AwsSecretsManager(secret)) => {
                super::aws::secrets_manager::may_be_encrypted_by(secret, key).unwrap_or(true)
            }
            _ => Self::all(config, data_dir).ok().is_none_or(|needed| needed.iter().any(|other| self.may_be(other))),
        }
    }

    fn may_be(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::SealedSeed(a), Self::SealedSeed(b)) => a.canonicalize().ok() == b.canonicalize().ok(),
            (Self::Passphrase(a), Self::Passphrase(b)) => may_have_same_secret(a, b),
            (Self::TokenKey { id: a, .. }, Self::TokenKey { id: b, .. }) => a == b,
            (Self::KmsKey(a), Self::KmsKey(b)) => a.is_key_or_replica_of(b),
            // The ARN of a secret's replica differs only in the region, which is its fourth part.
            (Self::Secret { arn: a }, Self::Secret { arn: b }) => a.split(':').skip(4).eq(b.split(':').skip(4)),
            // One mount has several paths, from different namespaces.
            (Self::TransitKey { key: a, .. }, Self::TransitKey { key: b, .. }) => a == b,
            _ => false,
        }
    }
}

impl fmt::Display for Holding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SealedSeed(path) => write!(f, "{}", path.display()),
            Self::Passphrase(path) => write!(f, "its passphrase in {}, if nothing else uses it", path.display()),
            Self::TokenKey { token, label, id } => {
                write!(
                    f,
                    "key {label}-seal with id {} of PKCS#11 token {token}, if it encrypts nothing else",
                    hex::encode(id)
                )
            }
            Self::KmsKey(arn) => write!(f, "KMS key {arn}, if it encrypts nothing else"),
            Self::Secret { arn } => write!(f, "secret {arn}, all its versions"),
            Self::TransitKey { mount, key } => {
                write!(f, "key {key} of Vault's mount {mount}, if it encrypts nothing else")
            }
        }
    }
}

/// Compares the contents, because `install.sh` gives the new configuration a temporary copy of the installed file.
fn may_have_same_secret(a: &Path, b: &Path) -> bool {
    match [a, b].map(|path| private_file::read_line(path, "passphrase file")) {
        [Ok(a), Ok(b)] => a.as_str().as_bytes().ct_eq(b.as_str().as_bytes()).into(),
        _ => true,
    }
}
