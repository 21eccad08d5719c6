//! Keeps failed starts and commands from locking an AppRole.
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
use holdfast_custody_config::{VaultCustody, VaultLogin};
use holdfast_signer_keys::error::CustodyError;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::{private_file, seed::sealed::DRAFT_FOLDER};

const PAUSE: Duration = Duration::from_secs(3600);
const PREFIX: &str = "vault-login.refused-";

/// The data directory, which has one empty file for each refused login.
pub struct Refusals<'a>(&'a Path);

impl<'a> Refusals<'a> {
    /// A command that replaces the sealed seed works in a subfolder, and shares the records of the signer's starts.
    pub fn in_folder(data_dir: &'a Path) -> Self {
        Self(if data_dir.ends_with(DRAFT_FOLDER) { data_dir.parent().unwrap_or(data_dir) } else { data_dir })
    }

    /// Fails if Vault has refused this very login within the last hour.
    pub fn check(&self, config: &VaultCustody, login: &Value) -> Result<(), CustodyError> {
        let refused = fs::metadata(self.file(config, login)).and_then(|file| file.modified());
        if refused.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < PAUSE)) {
            return Err(CustodyError::Wrong(format!(
                "Vault has refused the secret id in {} within the last hour, and further attempts would lock the role: \
                 create one with unlimited uses. If you have repaired the role instead, remove {}*",
                config.login.secret_file().display(),
                self.0.join(PREFIX).display()
            )));
        }
        Ok(())
    }

    pub fn record(&self, config: &VaultCustody, login: &Value) {
        if let Err(error) = private_file::replace(&self.file(config, login), b"") {
            tracing::warn!(%error, folder = %self.0.display(), "cannot record the refused login");
        }
    }

    /// A login is another one if it has another secret id or role, or goes to another place.
    fn file(&self, config: &VaultCustody, login: &Value) -> PathBuf {
        let mount = match &config.login {
            VaultLogin::AppRole { mount, .. } | VaultLogin::Certificate { mount, .. } => mount.as_str(),
            VaultLogin::Token { .. } => "",
        };
        let login = Zeroizing::new(format!("{:?} {:?} {mount} {login}", config.addresses, config.namespace));
        self.0.join(format!("{PREFIX}{}", sha256::Hash::hash(login.as_bytes())))
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn each_refusal_holds_back_its_own_login_for_an_hour() {
        let table = "addresses = ['https://one']\nkey = 'k'\n\
                     login = { method = 'approle', role_id = 'r', secret_id_file = 's' }";
        let [config, elsewhere]: [VaultCustody; 2] =
            [table, &table.replace("one", "two")].map(|table| toml::from_str(table).unwrap());
        let spent = Value::from("spent");
        let folder = tempfile::tempdir().unwrap();
        let refusals = Refusals::in_folder(folder.path());
        refusals.record(&config, &spent);
        assert_eq!(refusals.check(&config, &"new".into()), Ok(()));
        assert_eq!(refusals.check(&elsewhere, &spent), Ok(()));
        refusals.record(&elsewhere, &spent);
        assert!(refusals.check(&config, &spent).is_err() && refusals.check(&elsewhere, &spent).is_err());
        assert!(Refusals::in_folder(&folder.path().join(DRAFT_FOLDER)).check(&config, &spent).is_err());
        fs::File::open(refusals.file(&config, &spent)).unwrap().set_modified(SystemTime::now() - PAUSE).unwrap();
        assert_eq!(refusals.check(&config, &spent), Ok(()));
    }
}
