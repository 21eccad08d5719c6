//! A copy of the revocations that were made on this machine, which needs no trust in a replica, and outlives a restore of
//! the node's database: one empty file for each token, in a folder beside the key.

use std::{
    collections::HashSet,
    fs::{self, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

pub fn folder(token_key: &Path) -> PathBuf {
    token_key.with_file_name("revoked")
}

pub fn add(folder: &Path, id: &str) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    // The gateway runs as another user than this command.
    fs::set_permissions(folder, Permissions::from_mode(0o755))?;
    fs::write(folder.join(id), "")
}

pub fn load(folder: &Path) -> Result<HashSet<String>, String> {
    let name = |entry: io::Result<fs::DirEntry>| entry.map(|entry| entry.file_name().to_string_lossy().into_owned());
    match fs::read_dir(folder).and_then(|entries| entries.map(name).collect::<io::Result<HashSet<_>>>()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(HashSet::new()),
        ids => ids.map_err(|error| format!("{}: {error}: let the gateway's user read this folder", folder.display())),
    }
}
