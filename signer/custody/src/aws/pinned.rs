//! A small file in the data directory that names the version of the secret in use. Nothing in it is secret.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use bitcoin::{Network, secp256k1::PublicKey};
use holdfast_input::file;
use holdfast_signer_keys::error::CustodyError;
use serde::{Deserialize, Serialize};

use crate::private_file;

const VERSION: u32 = 1;

/// The version that had this node's keys when the secret was last read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinnedVersion {
    pub secret_arn: String,
    pub version_id: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    version: u32,
    network: String,
    node_id: String,
    secret_arn: String,
    version_id: String,
}

const PREAMBLE: &str = "\
# The version of the secret that this signer uses. The signer updates this file if another version has the same node's
# keys.

";

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("secret.pinned")
}

fn wrong(path: &Path, why: &str) -> CustodyError {
    CustodyError::Wrong(format!("pinned version {}: {why}", path.display()))
}

fn read(path: &Path) -> Result<Option<Document>, CustodyError> {
    let text = match file::text(path, file::CONFIGURATION) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(CustodyError::Unavailable(format!("pinned version {}: {e}", path.display()))),
    };
    let document: Document = toml::from_str(&text).map_err(|e| wrong(path, e.message()))?;
    match document.version {
        VERSION => Ok(Some(document)),
        _ => Err(wrong(path, "has a format that this program does not know")),
    }
}

impl PinnedVersion {
    /// Reads the file, whichever node it belongs to. None if no version is pinned yet.
    pub fn show(data_dir: &Path) -> Result<Option<Self>, CustodyError> {
        let pinned = read(&path(data_dir))?;
        Ok(pinned.map(|Document { secret_arn, version_id, .. }| Self { secret_arn, version_id }))
    }

    /// Reads the file. Fails if it belongs to another node. None if no version is pinned yet.
    pub fn read(data_dir: &Path, network: Network, node_id: &PublicKey) -> Result<Option<Self>, CustodyError> {
        let path = path(data_dir);
        let wrong = |why: &str| wrong(&path, why);
        let Some(document) = read(&path)? else { return Ok(None) };
        if document.network != network.to_string() {
            return Err(wrong(&format!("is for network {}, not {network}", document.network)));
        }
        if document.node_id != node_id.to_string() {
            return Err(wrong(&format!("belongs to node {}, not {node_id}", document.node_id)));
        }
        Ok(Some(Self { secret_arn: document.secret_arn, version_id: document.version_id }))
    }

    /// Removes a file that would keep this node from starting, such as a damaged one.
    pub fn remove_if_unusable(data_dir: &Path, network: Network, node_id: &PublicKey) -> Result<(), CustodyError> {
        let path = path(data_dir);
        match Self::read(data_dir, network, node_id) {
            Ok(_) => Ok(()),
            Err(_) => fs::remove_file(&path).map_err(|e| wrong(&path, &format!("cannot be removed: {e}"))),
        }
    }

    /// Replaces the file. Durable when this returns.
    pub fn write(&self, data_dir: &Path, network: Network, node_id: &PublicKey) -> Result<(), CustodyError> {
        let path = path(data_dir);
        let fail = |e: &dyn std::fmt::Display| {
            CustodyError::Unavailable(format!("pinned version {} cannot be written: {e}", path.display()))
        };
        let document = Document {
            version: VERSION,
            network: network.to_string(),
            node_id: node_id.to_string(),
            secret_arn: self.secret_arn.clone(),
            version_id: self.version_id.clone(),
        };
        let text = format!("{PREAMBLE}{}", toml::to_string(&document).map_err(|e| fail(&e))?);
        private_file::replace(&path, text.as_bytes()).map_err(|e| fail(&e))
    }
}
