//! `<data_dir>/seed-backup`: whether the seed has a backup, as far as this machine's commands know.
//!
//! `backup` cannot write to the guard while the signer runs, and has no operator's certificate to call the signer. So it
//! writes this file, and the signer removes the guard's note as soon as it sees that.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupStatus {
    Missing,
    Done,
}

impl BackupStatus {
    /// Returns `None` if neither `init` nor `backup` has left its word on this machine.
    pub fn read(data_dir: &Path) -> Option<Self> {
        let text = fs::read_to_string(Self::path(data_dir)).ok()?;
        [Self::Missing, Self::Done].into_iter().find(|status| status.word() == text.trim())
    }

    pub fn write(self, data_dir: &Path) -> io::Result<()> {
        fs::write(Self::path(data_dir), format!("{}\n", self.word()))
    }

    pub fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("seed-backup")
    }

    fn word(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Done => "done",
        }
    }
}
