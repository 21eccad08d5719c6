//! The store inside the signer's own process: a folder with one log.
//!
//! The log begins with all records, and each commit adds to its end. When it has grown large, or after a write has
//! failed, a new log replaces it. The journal's pages of the old one go into a file of their own.
//!
//! The log is read once, at start. From then on, the records in memory are authoritative. After a failed write or flush,
//! Linux may serve cached pages that never reached the disk, so reading the file again would prove nothing.

mod archive;
mod disk;
mod frame;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fs, io, iter, path::Path, time::Duration};

use parking_lot::{Mutex, MutexGuard};

pub(super) use self::archive::Files;
#[cfg(feature = "former-guard")]
pub(super) use self::disk::sync_folder;
use self::{
    disk::{Disk, Folder, Nowhere},
    frame::Frame,
};
use super::{
    seal,
    store::{Archive, Changes, Commit, GuardStore, Name, Page, READ_BYTES, StoreError},
};

const LOG: &str = "log";
/// A log is replaced when it is this large, and at least this many times as large as its records.
const LOG_BYTES: usize = 16 << 20;
const LOG_RECORDS: usize = 4;
/// How long pages of the journal are kept, and how many bytes at most.
const KEPT: (Duration, u64) = (Duration::from_secs(90 * 24 * 3600), 4 << 30);

/// Records in a folder. Only one process can use it.
pub struct EmbeddedStore(Mutex<Inner>, Box<dyn Archive>);

struct Inner {
    disk: Box<dyn Disk>,
    /// No write to the log has failed.
    sound: bool,
    records: BTreeMap<Name, Vec<u8>>,
    /// The pages in the log, oldest first. The first one is also in a file of the journal, unless it is the only one.
    pages: Vec<Page>,
    log_bytes: usize,
    record_bytes: usize,
}

impl EmbeddedStore {
    /// Creates an empty store. Fails if `path` exists.
    pub fn create(path: &Path) -> Result<Self, StoreError> {
        let folder = Folder::create(path).map_err(|error| at(path, error))?;
        // Otherwise, the next attempt would find it.
        Self::start(Box::new(folder), None).inspect_err(|_| drop(fs::remove_dir_all(path)))
    }

    /// Opens the store at `path`. Fails if there is none, because a missing store is not an empty one (P8).
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let (folder, log) = Folder::open(path).map_err(|error| at(path, error))?;
        Self::start(Box::new(folder), Some(log))
    }

    /// Reads the store at `path` without changing it, even while a signer uses it. Each call sees the newest commits.
    pub fn look(path: &Path) -> Result<Self, StoreError> {
        // A missing store gets the same explanation as in `open`.
        fs::metadata(path.join(LOG)).map_err(|error| at(path, error))?;
        let mut inner = Inner::new(Box::new(Folder::look(path)));
        inner.refresh()?;
        let archive = inner.disk.archive();
        Ok(Self(Mutex::new(inner), archive))
    }

    /// Creates a store without files, for tests.
    pub fn in_memory() -> Result<Self, StoreError> {
        Self::start(Box::new(Nowhere), None)
    }

    fn start(disk: Box<dyn Disk>, log: Option<Vec<u8>>) -> Result<Self, StoreError> {
        let mut inner = Inner::new(disk);
        if let Some(log) = log {
            inner.load(&log)?;
        }
        // If the last process ended after a failed flush, what was just read may never have reached the disk.
        inner.replace_log().map_err(|error| StoreError::Unavailable(format!("its log cannot be written: {error}")))?;
        let archive = inner.disk.archive();
        Ok(Self(Mutex::new(inner), archive))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // After a panic, the log counts as broken, and the next commit replaces it.
        self.0.lock()
    }
}

impl GuardStore for EmbeddedStore {
    fn read(&self, since: u64) -> Result<Changes, StoreError> {
        let mut inner = self.lock();
        inner.refresh()?;
        let records = inner.records.iter().filter(|(_, record)| frame::number(record) > since);
        let page = if since > 0 { inner.journal(since - 1, 1)?.pop() } else { None };
        Ok(Changes {
            newest: inner.pages.last().cloned(),
            since: page.filter(|(number, _)| *number == since).map(|(_, page)| page),
            records: records.map(|(name, record)| (*name, record.clone())).collect(),
        })
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        let mut inner = self.lock();
        let newest = inner.pages.last();
        let is_next = match newest {
            None => commit.after == 0,
            // After an accepted loss or a move, commit numbers have a gap.
            Some((number, page)) => {
                *number == commit.after && (commit.number > number + 1 || seal::follows(&commit.page, page))
            }
        };
        if !is_next {
            // The caller may repeat a commit that it saw fail.
            return Ok(newest.is_some_and(|(number, page)| (*number, page) == (commit.number, &commit.page)));
        }
        inner.write(commit).map_err(|error| StoreError::Unavailable(error.to_string()))?;
        Ok(true)
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        let mut inner = self.lock();
        inner.refresh()?;
        inner.journal(since, limit)
    }

    fn is_shared(&self) -> bool {
        false
    }

    fn archive(&self) -> Option<&dyn Archive> {
        Some(&*self.1)
    }
}

impl Inner {
    fn new(disk: Box<dyn Disk>) -> Self {
        Self { disk, sound: false, records: BTreeMap::new(), pages: vec![], log_bytes: 0, record_bytes: 0 }
    }

    /// Reads the log again, if another process has changed it.
    fn refresh(&mut self) -> Result<(), StoreError> {
        let news = self.disk.news().map_err(|error| StoreError::Unavailable(format!("log: {error}")))?;
        let Some(log) = news else { return Ok(()) };
        self.pages.clear();
        self.records.clear();
        self.load(&log)
    }

    /// Reads a log. Whatever follows its last complete commit was never acknowledged.
    fn load(&mut self, log: &[u8]) -> Result<(), StoreError> {
        let mut frames = frame::read(log);
        let Some(first) = frames.next() else {
            return Err(StoreError::Damaged("log: its start is missing: see docs/how-to/recover.md".into()));
        };
        // The log of a new store begins with no commit.
        if first.number > 0 {
            self.apply(&first.commit()?);
        }
        for frame in frames {
            self.apply(&frame.commit()?);
        }
        Ok(())
    }

    fn apply(&mut self, commit: &Commit) {
        self.pages.push((commit.number, commit.page.clone()));
        for (name, record) in &commit.records {
            self.record_bytes += record.len();
            let before = self.records.insert(*name, record.clone());
            self.record_bytes = self.record_bytes.saturating_sub(before.map_or(0, |record| record.len()));
        }
    }

    fn write(&mut self, commit: &Commit) -> io::Result<()> {
        if !self.sound || self.log_bytes > LOG_BYTES.max(LOG_RECORDS * self.record_bytes) {
            self.replace_log()?;
        }
        let frame = Frame::encode(commit.number, &commit.page, commit.records.iter().map(|(name, r)| (name, &**r)));
        self.sound = false;
        self.disk.append(&frame)?;
        self.sound = true;
        self.log_bytes += frame.len();
        self.apply(commit);
        Ok(())
    }

    /// Moves the journal's pages into a file of their own, and begins a new log.
    fn replace_log(&mut self) -> io::Result<()> {
        self.sound = false;
        if let [_, .., (last, _)] = &self.pages[..] {
            let pages = self.pages.iter().flat_map(|(number, page)| Frame::encode(*number, page, iter::empty()));
            self.disk.write_journal(*last, &pages.collect::<Vec<_>>())?;
            if let Err(error) = self.disk.forget_journals(KEPT.0, KEPT.1) {
                tracing::warn!(%error, "cannot delete old files of the guard's journal");
            }
        }
        let (number, page) = self.pages.last().map_or((0, &[][..]), |(number, page)| (*number, &**page));
        let log = Frame::encode(number, page, self.records.iter().map(|(name, record)| (name, &**record)));
        self.disk.replace_log(&log)?;
        self.pages.drain(..self.pages.len().saturating_sub(1));
        self.log_bytes = log.len();
        self.record_bytes = log.len();
        self.sound = true;
        Ok(())
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        let unread = |error: io::Error| StoreError::Unavailable(format!("journal: {error}"));
        let mut found: Vec<Page> = vec![];
        if self.pages.first().is_some_and(|(first, _)| *first > since + 1) {
            for file in self.disk.journals().map_err(unread)?.into_iter().filter(|last| *last > since) {
                let file = self.disk.read_journal(file).map_err(unread)?;
                let (after, wanted) = (found.last().map_or(since, |(number, _)| *number), limit - found.len());
                let pages = frame::read(&file).filter(|frame| frame.number > after).take(wanted);
                found.extend(pages.map(|frame| (frame.number, frame.page.to_vec())));
                if found.len() == limit || found.iter().map(|(_, page)| page.len()).sum::<usize>() >= READ_BYTES {
                    return Ok(found);
                }
            }
        }
        let after = found.last().map_or(since, |(number, _)| *number);
        let from = self.pages.partition_point(|(number, _)| *number <= after);
        found.extend(self.pages[from..].iter().take(limit - found.len()).cloned());
        Ok(found)
    }
}

fn at(path: &Path, error: io::Error) -> StoreError {
    let why = match error.kind() {
        io::ErrorKind::NotFound => {
            "is missing; never put an old copy in its place, because the signer would then sign \
             revoked states: see docs/how-to/recover.md"
                .to_owned()
        }
        io::ErrorKind::WouldBlock => "another holdfast-signer is using it; only one may run on a data_dir".to_owned(),
        _ => error.to_string(),
    };
    StoreError::Unavailable(format!("{}: {why}", path.display()))
}
