//! Finds the files that an earlier run has written for a machine, which may have lost a role or a secret since.
//!
//! Programs can run from these folders, so any other file may be a seed, a guard or a revocation, and must stay.

use std::{
    fs,
    path::{Path, PathBuf},
};

use holdfast_ops::token_files::{NODE_TOKEN, SIGNER_TOKEN};
use toml::{Table, Value};

use super::{
    authority::GATEWAY_FILES,
    disk::{entries, read_optional},
    folders::{PROGRAMS, name_of_copy},
    settings::visit_files,
};
use crate::failure::Failure;

/// The files that the configurations do not name, or not under a key of the same name.
const FIXED: [&str; 7] = [
    "install.sh",
    "creates-keys",
    "creates-pins",
    "creates-database",
    "creates-guard",
    "monitor/prometheus.yml",
    "signer/ca",
];

/// Returns the paths that `init` may have written in a machine's folder. Some of them do not exist.
pub fn written_files(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut names = Vec::from(FIXED.map(String::from));
    names.extend(GATEWAY_FILES.map(|name| format!("gateway/{name}")));
    for program in PROGRAMS {
        names.extend([NODE_TOKEN, SIGNER_TOKEN].map(|token| format!("{program}/{token}")));
        let configuration = format!("{program}.toml");
        let mut settings: Table = read_optional(&folder.join(&configuration))?.parse().unwrap_or_default();
        names.extend([configuration, format!("{program}/pins")]);
        let tls = settings.get("tls").and_then(Value::as_table).unwrap_or(&settings);
        let credentials = ["certificate", "key", "ca"].into_iter().filter_map(|key| tls.get(key)?.as_str());
        names.extend(credentials.filter(|path| Path::new(path).parent() == Some(Path::new(program))).map(String::from));
        visit_files(&mut settings, &mut |key, _| {
            names.push(name_of_copy(program, key));
            Ok::<_, Failure>(())
        })?;
    }
    let mut files: Vec<_> = names.iter().map(|name| folder.join(name)).collect();
    for only_ours in ["postgres", "install", "install/adopted"] {
        files.extend(entries(&folder.join(only_ours))?);
    }
    files.retain(|file| !file.is_dir());
    Ok(files)
}

pub fn remove_empty_folders(folder: &Path) {
    let inner = PROGRAMS.into_iter().chain(["install/adopted", "install"]).map(|name| folder.join(name));
    for folder in inner.chain([folder.to_owned()]) {
        // This fails for a folder that still has files.
        let _ = fs::remove_dir(folder);
    }
}
