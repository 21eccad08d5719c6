//! `[custody]` of the signer's configuration: the name of a backend, and that backend's table.
//!
//! `holdfast init` uses this parser too, so that it refuses a mistake before any machine is installed. This crate does no
//! IO, and uses no other crate of Holdfast.

pub mod aws;
pub mod pkcs11;
mod timeout;
pub mod vault;

use std::path::PathBuf;

use serde::Deserialize;

pub use self::{
    aws::{AwsKmsCustody, AwsSecretsManagerCustody},
    pkcs11::Pkcs11Custody,
    vault::{VaultCustody, VaultLogin},
};

/// The configured backend.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "CustodyTable")]
pub enum CustodyConfig {
    File(FileCustody),
    Pkcs11(Pkcs11Custody),
    AwsKms(AwsKmsCustody),
    AwsSecretsManager(AwsSecretsManagerCustody),
    Vault(VaultCustody),
}

impl CustodyConfig {
    /// Refuses to create keys in AWS unless the configuration names the account.
    pub fn check_for_making(&self) -> Result<(), String> {
        let (name, account) = match self {
            Self::File(_) | Self::Pkcs11(_) | Self::Vault(_) => return Ok(()),
            Self::AwsKms(kms) => ("aws-kms", kms.account()),
            Self::AwsSecretsManager(secret) => ("aws-secretsmanager", secret.account()),
        };
        account.map(drop).map_err(|why| format!("[custody.{name}] {why}"))
    }

    pub fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        match self {
            Self::File(file) => vec![&mut file.path, &mut file.passphrase_file],
            Self::Pkcs11(token) => token.paths_mut(),
            Self::AwsKms(_) | Self::AwsSecretsManager(_) => vec![],
            Self::Vault(vault) => vault.paths_mut(),
        }
    }
}

/// `[custody.file]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileCustody {
    pub path: PathBuf,
    pub passphrase_file: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum BackendName {
    #[serde(rename = "file")]
    File,
    #[serde(rename = "pkcs11")]
    Pkcs11,
    #[serde(rename = "aws-kms")]
    AwsKms,
    #[serde(rename = "aws-secretsmanager")]
    AwsSecretsManager,
    #[serde(rename = "vault")]
    Vault,
}

impl BackendName {
    fn as_str(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Pkcs11 => "pkcs11",
            Self::AwsKms => "aws-kms",
            Self::AwsSecretsManager => "aws-secretsmanager",
            Self::Vault => "vault",
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CustodyTable {
    backend: BackendName,
    file: Option<FileCustody>,
    pkcs11: Option<Pkcs11Custody>,
    #[serde(rename = "aws-kms")]
    aws_kms: Option<AwsKmsCustody>,
    #[serde(rename = "aws-secretsmanager")]
    aws_secretsmanager: Option<AwsSecretsManagerCustody>,
    vault: Option<VaultCustody>,
}

impl TryFrom<CustodyTable> for CustodyConfig {
    type Error = String;

    fn try_from(table: CustodyTable) -> Result<Self, Self::Error> {
        let CustodyTable { backend, file, pkcs11, aws_kms, aws_secretsmanager, vault } = table;
        let given = [
            (BackendName::File, file.is_some()),
            (BackendName::Pkcs11, pkcs11.is_some()),
            (BackendName::AwsKms, aws_kms.is_some()),
            (BackendName::AwsSecretsManager, aws_secretsmanager.is_some()),
            (BackendName::Vault, vault.is_some()),
        ];
        let name = backend.as_str();
        if let Some((idle, _)) = given.into_iter().find(|(table, given)| *given && *table != backend) {
            let idle = idle.as_str();
            return Err(format!("[custody.{idle}] does nothing with backend \"{name}\": remove it"));
        }
        let config = match backend {
            BackendName::File => file.map(Self::File),
            BackendName::Pkcs11 => pkcs11.map(Self::Pkcs11),
            BackendName::AwsKms => aws_kms.map(Self::AwsKms),
            BackendName::AwsSecretsManager => aws_secretsmanager.map(Self::AwsSecretsManager),
            BackendName::Vault => vault.map(Self::Vault),
        };
        config.ok_or_else(|| format!("backend \"{name}\" needs the table [custody.{name}]"))
    }
}
