//! Keeps failed starts from locking an AppRole.
//!
//! Vault locks a role after five refused logins, each within 15 minutes of the last, and so shuts out every signer that
//! shares it. systemd does not restart a refused signer, but a container's runtime or an operator may. So a file in the
//! data directory remembers the refused login, and no process repeats it for an hour.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use bitcoin::hashes::{Hash, sha256};
use holdfast_custody_config::VaultCustody;
use holdfast_signer_keys::error::CustodyError;
use zeroize::Zeroizing;

use crate::private_file;

const PAUSE: Duration = Duration::from_secs(3600);

/// The file that has the digest of the last refused login.
pub struct Refusals(PathBuf);

impl Refusals {
    pub fn in_folder(data_dir: &Path) -> Self {
        Self(data_dir.join("vault-login.refused"))
    }

    /// Fails if Vault has refused this very login within the last hour.
    pub fn check(&self, config: &VaultCustody, secret_id: &str) -> Result<(), CustodyError> {
        let age = fs::metadata(&self.0).and_then(|file| file.modified()).ok().and_then(|time| time.elapsed().ok());
        let is_same = fs::read(&self.0).is_ok_and(|refused| refused == digest(config, secret_id).as_bytes());
        if is_same && age.is_some_and(|age| age < PAUSE) {
            return Err(CustodyError::Wrong(format!(
                "Vault has refused the secret id in {} within the last hour, and further attempts would lock the role: \
                 create one with unlimited uses. If you have repaired the role instead, remove {}",
                config.login.secret_file().display(),
                self.0.display()
            )));
        }
        Ok(())
    }

    pub fn record(&self, config: &VaultCustody, secret_id: &str) {
        if let Err(error) = private_file::replace(&self.0, digest(config, secret_id).as_bytes()) {
            tracing::warn!(%error, file = %self.0.display(), "cannot record the refused login");
        }
    }
}

/// A login is another one if it has another secret id or role, or goes to another place.
fn digest(config: &VaultCustody, secret_id: &str) -> String {
    let VaultCustody { addresses, namespace, login, .. } = config;
    let login = Zeroizing::new(format!("{addresses:?} {namespace:?} {login:?} {secret_id}"));
    sha256::Hash::hash(login.as_bytes()).to_string()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn a_refusal_holds_back_the_same_login_for_an_hour() {
        let table = "addresses = ['https://a']\nkey = 'k'\n\
                     login = { method = 'approle', role_id = 'one', secret_id_file = 's' }";
        let [config, other_role]: [VaultCustody; 2] =
            [table, &table.replace("one", "two")].map(|table| toml::from_str(table).unwrap());
        let folder = tempfile::tempdir().unwrap();
        let refusals = Refusals::in_folder(folder.path());
        refusals.record(&config, "spent");
        assert!(refusals.check(&config, "spent").is_err());
        assert_eq!(refusals.check(&config, "new"), Ok(()));
        assert_eq!(refusals.check(&other_role, "spent"), Ok(()));
        fs::File::open(&refusals.0).unwrap().set_modified(SystemTime::now() - PAUSE).unwrap();
        assert_eq!(refusals.check(&config, "spent"), Ok(()));
    }
}
