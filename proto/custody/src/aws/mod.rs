//! `[custody.aws-kms]` and `[custody.aws-secretsmanager]`.

mod account;
mod key;

use std::time::Duration;

use serde::{Deserialize, Deserializer, de::Error};

pub use self::{
    account::AccountId,
    key::{KeyArn, KeyName, SecretName, region_of},
};
use crate::timeout::milliseconds;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AwsKmsCustody {
    /// The key that encrypts the seed. An alias only matters for `init`: afterwards, the sealed seed names the key.
    pub key: KeyName,
    /// The account that the key belongs to. Required to create keys, here or in the key's ARN.
    pub account: Option<AccountId>,
    pub region: Option<String>,
    pub profile: Option<String>,
    #[serde(default, deserialize_with = "endpoint")]
    pub endpoint: Option<String>,
    /// How long a start waits for AWS, including retries.
    #[serde(rename = "timeout_ms", default = "default_timeout", deserialize_with = "milliseconds")]
    pub timeout: Duration,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AwsSecretsManagerCustody {
    pub secret: SecretName,
    /// The account that the secret belongs to. Required to write a secret, here or in the secret's ARN.
    pub account: Option<AccountId>,
    /// The key that encrypts a secret which `init` creates. Without it, AWS uses the account's own for Secrets Manager.
    pub kms_key: Option<KeyName>,
    pub region: Option<String>,
    pub profile: Option<String>,
    #[serde(default, deserialize_with = "endpoint")]
    pub endpoint: Option<String>,
    /// How long a start waits for AWS, including retries.
    #[serde(rename = "timeout_ms", default = "default_timeout", deserialize_with = "milliseconds")]
    pub timeout: Duration,
}

/// How to reach AWS. The SDK's own chain (environment, profile, instance) provides missing settings.
#[derive(Clone, Debug)]
pub struct AwsAccess {
    pub region: Option<String>,
    pub profile: Option<String>,
    /// The service's URL, unless it is the region's public one.
    pub endpoint: Option<String>,
    /// For a whole start: credentials, every retry, and the answer.
    pub timeout: Duration,
}

fn endpoint<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let url = String::deserialize(deserializer)?;
    match url.to_ascii_lowercase().split_once("://") {
        Some(("https" | "http", _)) => Ok(Some(url)),
        _ => Err(D::Error::custom("endpoint must begin with https://, or with http:// for this machine")),
    }
}

fn default_timeout() -> Duration {
    Duration::from_secs(30)
}

impl AwsKmsCustody {
    pub fn access(&self) -> AwsAccess {
        let Self { region, profile, endpoint, timeout, .. } = self.clone();
        AwsAccess { region, profile, endpoint, timeout }
    }

    /// The account whose key may encrypt a seed. The error says what to configure.
    pub fn account(&self) -> Result<AccountId, String> {
        AccountId::of(self.key.as_str(), self.account.as_ref())
    }
}

impl AwsSecretsManagerCustody {
    pub fn access(&self) -> AwsAccess {
        let Self { region, profile, endpoint, timeout, .. } = self.clone();
        AwsAccess { region, profile, endpoint, timeout }
    }

    /// The account that may be given a seed. The error says what to configure.
    pub fn account(&self) -> Result<AccountId, String> {
        AccountId::of(self.secret.as_str(), self.account.as_ref())
    }
}
