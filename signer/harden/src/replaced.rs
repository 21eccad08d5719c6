//! Notices files that the confinement no longer covers.
//!
//! Landlock ties a permission to a folder, not to its name, and a process can never gain one. So when systemd creates
//! `/run/bitcoind` anew, only a new process can read the cookie there.

use std::{
    fs::File,
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use super::enclosing;

/// Files that the process reads again while it runs, each with the folder that it had at the start.
pub struct ConfinedFiles(Vec<(PathBuf, Option<FolderId>)>);

/// A device and an inode. No other folder gets these numbers while a rule of Landlock holds the inode.
type FolderId = (u64, u64);

impl ConfinedFiles {
    /// Call this before the process is confined. The folders need not exist.
    pub fn note(files: impl IntoIterator<Item = impl AsRef<Path>>) -> Self {
        Self(files.into_iter().map(|file| (file.as_ref().to_owned(), folder_of(file.as_ref()))).collect())
    }

    /// Returns a file that lies in a new folder, and that this process may not read.
    pub fn out_of_reach(&self) -> Option<&Path> {
        let is_denied = |file: &Path| File::open(file).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        let lost = self.0.iter().find(|(file, folder)| folder_of(file) != *folder && is_denied(file));
        lost.map(|(file, _)| file.as_path())
    }
}

fn folder_of(file: &Path) -> Option<FolderId> {
    enclosing(file).metadata().ok().map(|folder| (folder.dev(), folder.ino()))
}
