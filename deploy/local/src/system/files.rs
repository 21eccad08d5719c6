//! Writes secrets, copies folders, and quotes paths for a deployment's configuration.

use std::{fs::OpenOptions, io::Write, os::unix::fs::OpenOptionsExt, path::Path};

use anyhow::{Context, Result};

use crate::process::Launch;

/// Creates a file that only its owner can read. Fails if it exists.
pub(crate) fn write_secret(path: &Path, content: &str) -> Result<()> {
    let write =
        || OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(content.as_bytes());
    write().with_context(|| format!("writing {}", path.display()))
}

/// Replaces a file or a folder with a copy of another, which keeps owners and permissions.
pub(crate) fn replace(old: &Path, new: &Path) -> Result<()> {
    if old.is_dir() {
        std::fs::remove_dir_all(old)?;
    }
    Launch::new("cp", ["--archive".to_owned(), new.display().to_string(), old.display().to_string()]).run().map(drop)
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
    toml::Value::String(path.display().to_string()).to_string()
}
