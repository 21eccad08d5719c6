//! Checks in a running signer that the next start would open the seed, as far as that is safe.
//!
//! A token is not asked for another login, because a wrong PIN would count towards locking it. A confined signer cannot
//! reach AWS or Vault after its start. So their files are only compared with those that have worked.

use std::path::{Path, PathBuf};

use bitcoin::{
    Network,
    hashes::{Hash, sha256},
};
use holdfast_proto::tls::Credentials;
use holdfast_signer_keys::{error::CustodyError, memory::on_clean_stack};

use super::{Custody, CustodyConfig, file};
use crate::private_file;

pub struct Restart {
    config: CustodyConfig,
    network: Network,
    files: Vec<Worked>,
    /// The certificate, its key and the authority's. A running signer keeps its old ones if these are broken.
    tls: [PathBuf; 3],
}

/// A file as it was at the start.
struct Worked {
    path: PathBuf,
    what: &'static str,
    digest: sha256::Hash,
}

impl Restart {
    /// Call it when the backend has just been opened. `tls` has the certificate, its key and the authority's.
    pub fn of(
        config: &CustodyConfig,
        network: Network,
        data_dir: &Path,
        tls: [&PathBuf; 3],
    ) -> Result<Self, CustodyError> {
        let sealed = (data_dir.join("seed.sealed"), "sealed seed");
        let untried = match config {
            CustodyConfig::File(_) | CustodyConfig::AwsSecretsManager(_) => vec![],
            CustodyConfig::AwsKms(_) | CustodyConfig::Vault(_) => vec![sealed],
            CustodyConfig::Pkcs11(token) => vec![sealed, (token.pin_file.clone(), "PIN file")],
        };
        let note =
            |(path, what): (PathBuf, _)| Ok::<_, CustodyError>(Worked { digest: digest(&path, what)?, path, what });
        let files = untried.into_iter().map(note).collect::<Result<_, _>>()?;
        Ok(Self { config: config.clone(), network, files, tls: tls.map(Clone::clone) })
    }

    /// Whether [`Self::rehearse`] decrypts the seed.
    pub fn is_complete(&self) -> bool {
        matches!(self.config, CustodyConfig::File(_) | CustodyConfig::Pkcs11(_))
    }

    pub fn rehearse(&self, opened: &dyn Custody) -> Result<(), CustodyError> {
        self.rehearse_tls()?;
        self.rehearse_custody(opened)
    }

    pub fn rehearse_tls(&self) -> Result<(), CustodyError> {
        let [certificate, key, ca] = &self.tls;
        Credentials::load(certificate, key, ca).map_err(|error| CustodyError::Wrong(error.to_string()))?;
        Ok(())
    }

    pub fn rehearse_custody(&self, opened: &dyn Custody) -> Result<(), CustodyError> {
        for Worked { path, what, digest: before } in &self.files {
            if digest(path, what)? != *before {
                return Err(CustodyError::Wrong(format!("{what} {} has changed since the start", path.display())));
            }
        }
        on_clean_stack(|| match &self.config {
            CustodyConfig::File(config) => file::open(config, self.network, &opened.identity().public_key()).map(drop),
            CustodyConfig::Pkcs11(_) => opened.unseal().map(drop),
            CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) | CustodyConfig::Vault(_) => Ok(()),
        })
    }
}

fn digest(path: &Path, what: &str) -> Result<sha256::Hash, CustodyError> {
    let bytes = private_file::read(path, what)?;
    Ok(on_clean_stack(|| sha256::Hash::hash(&bytes)))
}
