//! Reads and writes the files of `init`, which may all be secret.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use bitcoin::hashes::{Hash, sha256};
use holdfast_input::file;
use holdfast_ops::exit::Exit;
use holdfast_proto::durable;
use zeroize::Zeroizing;

use crate::failure::Failure;

pub fn read(path: &Path) -> Result<Zeroizing<String>, Failure> {
    file::text(path, file::PEM).map_err(cannot_read(path))
}

/// A missing file counts as empty.
pub fn read_optional(path: &Path) -> Result<Zeroizing<String>, Failure> {
    if path.exists() { read(path) } else { Ok(Zeroizing::default()) }
}

/// Sorted. Anything but a folder has none.
pub fn entries(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    if !folder.is_dir() {
        return Ok(Vec::new());
    }
    let all = fs::read_dir(folder).and_then(|all| all.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>());
    let mut all = all.map_err(cannot_read(folder))?;
    all.sort();
    Ok(all)
}

/// As `sha256sum` prints it.
pub fn checksum(path: &Path) -> Result<String, Failure> {
    Ok(sha256::Hash::hash(&fs::read(path).map_err(cannot_read(path))?).to_string())
}

pub fn copy(from: &Path, to: &Path) -> Result<(), Failure> {
    put(to, &read(from)?, 0o600)
}

/// Replaces a file at once, in a folder that only its owner may enter.
pub fn put(file: &Path, content: &str, mode: u32) -> Result<(), Failure> {
    let write = || {
        DirBuilder::new().recursive(true).mode(0o700).create(file.parent().unwrap_or(file))?;
        durable::replace_via(&file.with_file_name(".new"), file, content.as_bytes(), mode).map(drop)
    };
    write().map_err(cannot_write(file))
}

/// Removes a file or a whole folder, if it exists.
pub fn remove(path: &Path) -> Result<(), Failure> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(cannot_write(path)(error)),
        _ => Ok(()),
    }
}

pub fn cannot_read(file: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(Exit::NoInput, format!("cannot read {}: {error}", file.display()))
}

pub fn cannot_write(file: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(Exit::CannotCreate, format!("cannot write {}: {error}", file.display()))
}
