//! Describes the configured backend to operators. Opens no key and contacts no backend.

use std::path::{Path, PathBuf};

use super::{CustodyConfig, aws::pinned::PinnedVersion};
use crate::seed::summary::Fact;

/// The configured backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    pub name: &'static str,
    pub facts: Vec<Fact>,
    /// The file with the sealed seed, if the backend has one.
    pub sealed: Option<PathBuf>,
}

pub fn backend(config: &CustodyConfig, data_dir: &Path) -> Backend {
    let in_data_dir = data_dir.join("seed.sealed");
    let mut facts = vec![];
    let mut say = |name, value: &dyn ToString| facts.push((name, value.to_string()));
    let (name, sealed) = match config {
        CustodyConfig::File(file) => {
            say("passphrase file", &file.passphrase_file.display());
            ("file", Some(file.path.clone()))
        }
        CustodyConfig::Pkcs11(token) => {
            say("module", &token.module.display());
            say("token", &token.token);
            say("PIN file", &token.pin_file.display());
            say("label", &token.label);
            ("pkcs11", Some(in_data_dir))
        }
        CustodyConfig::AwsKms(kms) => {
            say("key", &kms.key.as_str());
            [("region", &kms.region), ("profile", &kms.profile), ("endpoint", &kms.endpoint)]
                .into_iter()
                .filter_map(|(name, value)| Some((name, value.as_ref()?)))
                .for_each(|(name, value)| say(name, value));
            ("aws-kms", Some(in_data_dir))
        }
        CustodyConfig::AwsSecretsManager(secrets) => {
            say("secret", &secrets.secret.as_str());
            [("region", &secrets.region), ("profile", &secrets.profile), ("endpoint", &secrets.endpoint)]
                .into_iter()
                .filter_map(|(name, value)| Some((name, value.as_ref()?)))
                .for_each(|(name, value)| say(name, value));
            match PinnedVersion::show(data_dir) {
                Ok(Some(PinnedVersion { secret_arn, version_id })) => {
                    say("pinned secret", &secret_arn);
                    say("pinned version", &version_id);
                }
                Ok(None) => say("pinned version", &"none: it was never read"),
                Err(error) => say("pinned version", &format!("UNREADABLE: {error}")),
            }
            ("aws-secretsmanager", None)
        }
        CustodyConfig::Vault(vault) => {
            say("addresses", &vault.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "));
            vault.namespace.iter().for_each(|namespace| say("namespace", namespace));
            say("mount", &vault.mount);
            say("key", &vault.key);
            say("login file", &vault.login.secret_file().display());
            ("vault", Some(in_data_dir))
        }
    };
    Backend { name, facts, sealed }
}
