//! `[custody.pkcs11]`.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;

use super::uri::TokenUri;
use crate::{
    custody::timeout::milliseconds,
    harden::{Allowed, enclosing},
};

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
    fn has_folder(&self) -> bool {
        self.module.components().count() > 1
    }

    pub(in crate::custody) fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        let module = self.has_folder().then_some(&mut self.module);
        [&mut self.pin_file].into_iter().chain(module).collect()
    }

    pub(in crate::custody) fn allow(&self, allowed: &mut Allowed) {
        allowed.read_replaceable(&self.pin_file);
        if self.has_folder() {
            allowed.read_replaceable(&self.module);
        }
        if is_softhsm(&self.module) {
            allow_softhsm(allowed);
        }
    }
}

/// The folder in which `module` keeps its tokens, if it is SoftHSM.
pub(super) fn softhsm_tokens(module: &Path) -> Option<PathBuf> {
    is_softhsm(module).then(softhsm_configurations)?.iter().find_map(|file| tokens_folder(file))
}

fn is_softhsm(module: &Path) -> bool {
    module.file_name().is_some_and(|name| name.to_string_lossy().contains("softhsm"))
}

/// SoftHSM reads its configuration, and keeps its tokens in a folder that may be moved away and back.
fn allow_softhsm(allowed: &mut Allowed) {
    for file in softhsm_configurations() {
        if let Some(tokens) = tokens_folder(&file) {
            allowed.write.insert(enclosing(&tokens));
        }
        allowed.read.insert(file);
    }
}

/// Where SoftHSM looks for its configuration (softhsm2.conf(5)).
fn softhsm_configurations() -> Vec<PathBuf> {
    match env::var_os("SOFTHSM2_CONF") {
        Some(file) => vec![file.into()],
        None => {
            let home = env::home_dir().map(|home| home.join(".config/softhsm2/softhsm2.conf"));
            home.into_iter().chain(["/etc/softhsm/softhsm2.conf".into()]).collect()
        }
    }
}

fn tokens_folder(configuration: &Path) -> Option<PathBuf> {
    let text = fs::read_to_string(configuration).ok()?;
    let values = text.lines().filter_map(|line| line.split_once('='));
    let mut folders = values.filter(|(key, _)| key.trim() == "directories.tokendir");
    folders.next().map(|(_, folder)| PathBuf::from(folder.trim()))
}
