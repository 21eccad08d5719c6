//! `[bitcoind]` of the signer's configuration.

use std::path::PathBuf;

use holdfast_bitcoind::BitcoindUrl;
use holdfast_signer_harden::Allowed;
use serde::Deserialize;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BitcoindConfig {
    pub url: BitcoindUrl,
    /// A file with `user:password`, for example bitcoind's `.cookie`, which changes at each start.
    pub login_file: PathBuf,
    /// The CAs that may vouch for an `https://` server. Without a file, those of the operating system.
    pub ca_file: Option<PathBuf>,
}

impl BitcoindConfig {
    pub fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.login_file].into_iter().chain(&mut self.ca_file)
    }

    /// Adds what a confined process needs to reach it.
    pub fn allow(&self, allowed: &mut Allowed) {
        let needs_system_cas = self.url.is_tls() && self.ca_file.is_none();
        match self.url.has_ip_address() && !needs_system_cas {
            true => allowed.connect_by_address(self.url.port()),
            false => allowed.connect(self.url.port()),
        }
        // They are read again for each connection.
        self.clone().paths_mut().for_each(|file| allowed.read_replaceable(file));
    }
}
