//! The files that a confined signer needs for its token.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use holdfast_custody_config::Pkcs11Custody;
use holdfast_signer_harden::{Allowed, enclosing};

pub fn allow(token: &Pkcs11Custody, allowed: &mut Allowed) {
    allowed.read_replaceable(&token.pin_file);
    if token.has_folder() {
        allowed.read_replaceable(&token.module);
    }
    if is_softhsm(&token.module) {
        allow_softhsm(allowed);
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
