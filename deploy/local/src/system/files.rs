//! Writes secrets, copies folders, and edits a deployment's configurations.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use anyhow::{Context, Result};
use toml::{Table, Value};

use crate::process::Launch;

/// Merges TOML into a program's configuration, and replaces the keys that are set already. The program reads the file
/// when it starts again.
pub fn add_to_configuration(file: &Path, keys: &str) -> Result<()> {
    let mut configuration: Table = fs::read_to_string(file)?.parse()?;
    merge(&mut configuration, keys.parse().with_context(|| format!("the keys for {}", file.display()))?);
    Ok(fs::write(file, configuration.to_string())?)
}

pub(crate) fn merge(table: &mut Table, more: Table) {
    for (key, value) in more {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
            (_, value) => drop(table.insert(key, value)),
        }
    }
}

/// Creates a file that only its owner can read. Fails if it exists.
pub(crate) fn write_secret(path: &Path, content: &str) -> Result<()> {
    let write =
        || OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(content.as_bytes());
    write().with_context(|| format!("writing {}", path.display()))
}

/// Replaces a file or a folder with a copy of another, which keeps owners and permissions.
pub(crate) fn replace(old: &Path, new: &Path) -> Result<()> {
    if old.is_dir() {
        fs::remove_dir_all(old)?;
    }
    Launch::new("cp", ["--archive".to_owned(), new.display().to_string(), old.display().to_string()]).run().map(drop)
}

/// An idempotency key that no other call has.
pub fn fresh_key() -> String {
    random_hex()
}

/// 128 random bits as hex digits.
pub(crate) fn random_hex() -> String {
    let mut bytes = [0; 16];
    // Linux has random numbers as soon as it has booted.
    getrandom::fill(&mut bytes).expect("random numbers from the kernel");
    hex::encode(bytes)
}

/// A path as a TOML string.
pub(crate) fn quoted(path: &Path) -> String {
    Value::String(path.display().to_string()).to_string()
}
