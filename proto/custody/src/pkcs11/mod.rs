//! `[custody.pkcs11]`.

mod uri;

use std::{path::PathBuf, time::Duration};

use serde::Deserialize;

pub use self::uri::{TokenUri, UriError};
use crate::timeout::milliseconds;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pkcs11Custody {
    /// The PKCS#11 library.
    pub module: PathBuf,
    pub token: TokenUri,
    pub pin_file: PathBuf,
    /// The keys in the token are named `<label>-identity` and `<label>-seal`.
    #[serde(default = "default_label")]
    pub label: String,
    /// How many calls may be in progress at once. The token's own limit applies as well.
    #[serde(default = "default_sessions")]
    pub sessions: u8,
    /// How long a caller waits for the token.
    #[serde(rename = "timeout_ms", default = "default_timeout", deserialize_with = "milliseconds")]
    pub timeout: Duration,
}

fn default_label() -> String {
    "holdfast".into()
}

fn default_sessions() -> u8 {
    4
}

fn default_timeout() -> Duration {
    Duration::from_secs(5)
}

impl Pkcs11Custody {
    /// The dynamic linker searches for a library that is named without a folder.
    pub fn has_folder(&self) -> bool {
        self.module.components().count() > 1
    }

    pub(crate) fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        let module = self.has_folder().then_some(&mut self.module);
        [&mut self.pin_file].into_iter().chain(module).collect()
    }
}
