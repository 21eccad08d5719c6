//! The node id that `init` records, so that the signer never mistakes another node's keys for its own (P8).

use std::{
    fs,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_input::file;

use super::failure::{Exit, Failure};

pub fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("node_id")
}

pub fn read(data_dir: &Path) -> Result<PublicKey, Failure> {
    let path = path(data_dir);
    let text = file::text(&path, file::CONFIGURATION).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => {
            let why = "no node id is recorded. If another signer has the node's keys, run `holdfast-signer join`. \
                       For a new node, run `holdfast-signer init` first. Otherwise, restore this file";
            Failure::new(Exit::NoInput, format!("{}: {why}", path.display()))
        }
        _ => Failure::new(Exit::NoInput, format!("{}: {e}", path.display())),
    })?;
    text.trim().parse().map_err(|_| Failure::new(Exit::Config, format!("{}: is not a node id", path.display())))
}

/// Fails if a node id is already recorded. Durable when this returns.
pub fn record(data_dir: &Path, node_id: &PublicKey) -> Result<(), Failure> {
    let path = path(data_dir);
    let written = (|| {
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o644).open(&path)?;
        writeln!(file, "{node_id}")?;
        file.sync_all()?;
        fs::File::open(data_dir)?.sync_all()
    })();
    written.map_err(|e: io::Error| Failure::new(Exit::CannotCreate, format!("{}: {e}", path.display())))
}
