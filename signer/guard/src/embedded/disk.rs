//! The files of a store.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, Read, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use holdfast_proto::durable;

use super::{
    LOG,
    archive::{Files, InMemory},
};

/// Only the signer's user may read the store.
const MODE: u32 = 0o600;
use crate::store::Archive;

/// Every write is durable when its method returns `Ok`.
pub(super) trait Disk: Send {
    fn replace_log(&mut self, content: &[u8]) -> io::Result<()>;
    /// Adds to the end of the log. After an error, the log must be replaced.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Stores pages of the journal, up to commit `last`.
    fn write_journal(&mut self, last: u64, content: &[u8]) -> io::Result<()>;
    /// The last commit of each file of the journal, in order.
    fn journals(&self) -> io::Result<Vec<u64>>;
    fn read_journal(&self, last: u64) -> io::Result<Vec<u8>>;
    /// Deletes the oldest files of the journal: those that have reached the age limit or exceed the size limit.
    fn forget_journals(&mut self, age: Duration, bytes: u64) -> io::Result<()>;
    /// The log, if another process has changed it since the last call.
    fn news(&mut self) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }
    /// It has no part in the log, so that neither waits for the other.
    fn archive(&self) -> Box<dyn Archive> {
        Box::<InMemory>::default()
    }
}

/// A folder on a real disk.
pub(super) struct Folder {
    path: PathBuf,
    log: Option<File>,
    /// Keeps other signers out. Without it, the folder is only read.
    lock: Option<File>,
    /// The log's modification time and length when it was last read.
    seen: Option<(SystemTime, u64)>,
}

const JOURNAL: &str = "journal-";

impl Folder {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        DirBuilder::new().mode(0o700).create(path)?;
        sync_folder(path)?;
        Self::locked(path)
    }

    /// Returns the log's content as well.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<u8>)> {
        // Before the lock, which would create a file.
        fs::metadata(path.join(LOG))?;
        let folder = Self::locked(path)?;
        let log = fs::read(path.join(LOG))?;
        Ok((folder, log))
    }

    /// For reading only, while another process may write.
    pub(super) fn look(path: &Path) -> Self {
        Self { path: path.to_owned(), log: None, lock: None, seen: None }
    }

    fn locked(path: &Path) -> io::Result<Self> {
        let lock = options().truncate(false).create(true).open(path.join("lock"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::from(io::ErrorKind::WouldBlock),
            TryLockError::Error(error) => error,
        })?;
        Ok(Self { path: path.to_owned(), log: None, lock: Some(lock), seen: None })
    }

    fn journal(&self, last: u64) -> PathBuf {
        self.path.join(format!("{JOURNAL}{last:020}"))
    }

    /// Returns the file, which is still open for writing.
    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<File> {
        if self.lock.is_none() {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the store was opened for reading only"));
        }
        durable::replace_via(&path.with_extension("new"), path, content, MODE)
    }
}

impl Disk for Folder {
    fn replace_log(&mut self, content: &[u8]) -> io::Result<()> {
        self.log = None;
        self.log = Some(self.replace(&self.path.join(LOG), content)?);
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let log = self.log.as_mut().ok_or(io::ErrorKind::NotFound)?;
        log.write_all(bytes)?;
        log.sync_data()?;
        // If the file was deleted or moved, the next start would not find what we write.
        match fs::metadata(self.path.join(LOG))?.ino() == log.metadata()?.ino() {
            true => Ok(()),
            false => Err(io::Error::other("another file has taken the place of the log")),
        }
    }

    fn write_journal(&mut self, last: u64, content: &[u8]) -> io::Result<()> {
        self.replace(&self.journal(last), content).map(drop)
    }

    fn journals(&self) -> io::Result<Vec<u64>> {
        let mut all = vec![];
        for file in fs::read_dir(&self.path)? {
            let name = file?.file_name();
            all.extend(name.to_str().and_then(|name| name.strip_prefix(JOURNAL)?.parse::<u64>().ok()));
        }
        all.sort();
        Ok(all)
    }

    fn read_journal(&self, last: u64) -> io::Result<Vec<u8>> {
        fs::read(self.journal(last))
    }

    fn forget_journals(&mut self, age: Duration, bytes: u64) -> io::Result<()> {
        let mut sum = 0;
        for last in self.journals()?.into_iter().rev() {
            let path = self.journal(last);
            let file = fs::metadata(&path)?;
            sum += file.len();
            if sum > bytes || SystemTime::now().duration_since(file.modified()?).unwrap_or_default() > age {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    fn news(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.lock.is_some() {
            return Ok(None);
        }
        let mut file = File::open(self.path.join(LOG))?;
        let metadata = file.metadata()?;
        let seen = Some((metadata.modified()?, metadata.len()));
        if self.seen == seen {
            return Ok(None);
        }
        let mut log = vec![];
        file.read_to_end(&mut log)?;
        self.seen = seen;
        Ok(Some(log))
    }

    fn archive(&self) -> Box<dyn Archive> {
        Box::new(Files::new(self.path.clone()))
    }
}

/// A disk that stores nothing.
pub(super) struct Nowhere;

impl Disk for Nowhere {
    fn replace_log(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn append(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn write_journal(&mut self, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn journals(&self) -> io::Result<Vec<u64>> {
        Ok(vec![])
    }

    fn read_journal(&self, _: u64) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn forget_journals(&mut self, _: Duration, _: u64) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(MODE);
    options
}

/// Makes the name of a file or folder durable.
pub(crate) fn sync_folder(named: &Path) -> io::Result<()> {
    let parent = named.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_to_a_log_that_has_lost_its_place_fails() {
        let parent = tempfile::tempdir().unwrap();
        let (path, mut folder) = (parent.path().join("guard"), Folder::create(&parent.path().join("guard")).unwrap());
        folder.replace_log(b"a").unwrap();
        folder.append(b"b").unwrap();
        fs::remove_file(path.join(LOG)).unwrap();
        assert!(folder.append(b"c").is_err());
        fs::write(path.join(LOG), b"a").unwrap();
        assert!(folder.append(b"c").is_err());
    }
}
