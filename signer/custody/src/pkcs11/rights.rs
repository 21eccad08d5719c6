//! Finds SoftHSM's files that this process may not use.
//!
//! SoftHSM skips such files without an error. After `sudo softhsm2-util --init-token`, for example, the token's folder
//! belongs to root, and the service sees no token at all.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rustix::{
    fs::{Access, access},
    io::Errno,
    process::geteuid,
};

use super::confinement::softhsm_tokens;

/// Names the first such file with its owner, and the remedy. Returns `None` unless `module` is SoftHSM.
pub(super) fn denied_file(module: &Path) -> Option<String> {
    let folder = softhsm_tokens(module)?;
    // Other users may have tokens in this folder, so reading it is enough.
    let denied = match is_denied(&folder, Access::READ_OK | Access::EXEC_OK) {
        true => folder,
        false => entries(&folder).find(|token| is_unusable(token) || entries(token).any(|file| is_unusable(&file)))?,
    };
    let culprit = entries(&denied).find(|file| !is_unusable(&denied) && is_unusable(file));
    let culprit = culprit.as_ref().unwrap_or(&denied);
    let us = geteuid().as_raw();
    let owner = fs::metadata(culprit).map_or("an unknown user".into(), |found| user(found.uid()));
    Some(format!(
        "this program runs as {}, and may not use SoftHSM's {}, which belongs to {owner}: if that is this signer's, run \
         `sudo chown -R {us} {folder} && sudo chmod -R u+rwX {folder}`",
        user(us),
        culprit.display(),
        folder = denied.display(),
    ))
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn is_unusable(path: &Path) -> bool {
    is_denied(path, Access::READ_OK | Access::WRITE_OK)
}

fn is_denied(path: &Path, wanted: Access) -> bool {
    access(path, wanted) == Err(Errno::ACCESS)
}

/// A confined signer cannot read the names of users.
fn user(id: u32) -> String {
    if id == 0 { "root".into() } else { format!("user {id}") }
}
