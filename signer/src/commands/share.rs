//! Reads a backup share.

use std::path::Path;

use holdfast_signer::{private_file, seed::backup::Share};

use super::failure::{Exit, Failure};

/// Verifies the node's signature on the share.
pub fn read(path: &Path) -> Result<Share, Failure> {
    let text = private_file::read(path, "share").map_err(Failure::of_input)?;
    let bad = |why: &dyn std::fmt::Display| Failure::new(Exit::Data, format!("share {}: {why}", path.display()));
    let text = std::str::from_utf8(&text).map_err(|_| bad(&"is not UTF-8"))?;
    Share::parse(text).map_err(|error| bad(&error))
}
