//! The seed in a file, encrypted with a data key that only a key of Vault's Transit engine can decrypt.
//!
//! - [`transit`]: creates and opens the file; [`session`]: addresses, TLS, logins and requests;
//! - [`error`]: turns Vault's answers into errors that say what to do; [`lockout`]: remembers a refused secret id.

#[cfg(feature = "vault")]
mod error;
#[cfg(feature = "vault")]
mod lockout;
#[cfg(feature = "vault")]
mod session;
#[cfg(feature = "vault")]
pub(super) mod transit;

use std::{env, path::PathBuf};

use holdfast_custody_config::VaultCustody;
use holdfast_signer_harden::Allowed;

/// Allows the files and ports that a start needs to reach Vault.
pub(super) fn allow_start(allowed: &mut Allowed, config: &VaultCustody) {
    config.addresses.iter().for_each(|address| allowed.connect_at_start(address.port()));
    for file in config.files() {
        // Vault Agent replaces a token by a rename.
        allowed.read_replaceable(file);
        // It may be a link to another folder.
        allowed.read.insert(file.clone());
    }
    if config.ca_file.is_none() {
        // Where else the system's CAs may be. Fedora has them in /etc/pki.
        let named = ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(env::var_os).map(PathBuf::from);
        allowed.read.extend(named.chain(["/etc/pki".into()]));
    }
}

#[cfg(not(feature = "vault"))]
pub(super) fn left_out() -> holdfast_signer_keys::error::CustodyError {
    holdfast_signer_keys::error::CustodyError::Wrong(
        "this build has no backend for Vault: use the signer from the packages".into(),
    )
}
