//! The archive of a store in a folder. A section has several files, and a batch is added to the end of one that has room.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write},
    iter,
    ops::ControlFlow,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bitcoin::hashes::{Hash, sha256};
use parking_lot::Mutex;

use super::{
    disk::options,
    frame::{self, Frame},
};
use crate::store::{Archive, StoreError};

/// A file is read whole, so the next one begins after this size.
const FILE_BYTES: u64 = 4 << 20;
/// Of the coarsest file system's times.
const RESOLUTION: Duration = Duration::from_secs(2);

pub struct Files {
    folder: PathBuf,
    /// The folder's names, and when it had last changed. Each receipt reads a section, and there can be thousands.
    listed: Mutex<Option<(SystemTime, BTreeSet<String>)>>,
}

impl Files {
    pub fn new(folder: PathBuf) -> Self {
        Self { folder, listed: Mutex::default() }
    }

    fn files(&self, section: &[u8]) -> io::Result<Vec<PathBuf>> {
        let mut listed = self.listed.lock();
        let changed = fs::metadata(&self.folder)?.modified()?;
        // A further change within the file system's resolution would leave that time as it is.
        let is_settled = changed.elapsed().is_ok_and(|age| age > RESOLUTION);
        let names = match listed.take() {
            Some((known, names)) if known == changed => names,
            _ => {
                let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
                fs::read_dir(&self.folder)?.map(name).collect::<io::Result<BTreeSet<_>>>()?
            }
        };
        let prefix = prefix(section);
        let ours = names.range(prefix.clone()..).take_while(|name| name.starts_with(&prefix));
        let files = ours.map(|name| self.folder.join(name)).collect();
        *listed = is_settled.then_some((changed, names));
        Ok(files)
    }

    fn append(&self, section: &[u8], frames: &[u8]) -> io::Result<()> {
        // Named by its first content, so that a new file never takes the name of a lost one, which a backup may bring back.
        let new = || self.folder.join(format!("{}{:.16}", prefix(section), sha256::Hash::hash(frames)));
        let path = self.files(section)?.into_iter().find(|file| has_room(file)).unwrap_or_else(new);
        let mut file = options().append(true).create(true).open(path)?;
        // A write that fails leaves a part of a frame, which readers skip.
        file.write_all(frames)?;
        file.sync_data()?;
        // An earlier attempt may have created the file, and failed before this.
        File::open(&self.folder)?.sync_all()
    }
}

impl Archive for Files {
    fn add(&self, section: &[u8], batches: &[Vec<u8>]) -> Result<(), StoreError> {
        let frames = batches.iter().flat_map(|batch| Frame::encode(frame::number(batch), batch, iter::empty()));
        self.append(section, &frames.collect::<Vec<_>>()).map_err(|error| failed(&self.folder, error))
    }

    fn read(&self, section: &[u8], each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), StoreError> {
        let mut files = self.files(section).map_err(|error| failed(&self.folder, error))?;
        // Most searches are for a new batch, which is in the file that has room.
        files.sort_by_cached_key(|file| !has_room(file));
        for path in files {
            let file = fs::read(&path).map_err(|error| failed(&path, error))?;
            if frame::read(&file).try_for_each(|frame| each(frame.page)).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn delete(&self, section: &[u8]) -> Result<(), StoreError> {
        let deleted = self.files(section).and_then(|files| files.iter().try_for_each(fs::remove_file));
        deleted.map_err(|error| failed(&self.folder, error))
    }
}

fn has_room(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|metadata| metadata.len() < FILE_BYTES)
}

fn prefix(section: &[u8]) -> String {
    format!("archive-{}-", hex::encode(section))
}

fn failed(path: &Path, error: io::Error) -> StoreError {
    StoreError::Unavailable(format!("archive: {}: {error}", path.display()))
}

/// The archive of a store without files.
#[derive(Default)]
pub(super) struct InMemory(Mutex<BTreeMap<Vec<u8>, Vec<Vec<u8>>>>);

impl Archive for InMemory {
    fn add(&self, section: &[u8], batches: &[Vec<u8>]) -> Result<(), StoreError> {
        let mut sections = self.0.lock();
        sections.entry(section.to_vec()).or_default().extend_from_slice(batches);
        Ok(())
    }

    fn read(&self, section: &[u8], each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), StoreError> {
        let batches = self.0.lock().get(section).cloned();
        let _ = batches.iter().flatten().try_for_each(|batch| each(batch));
        Ok(())
    }

    fn delete(&self, section: &[u8]) -> Result<(), StoreError> {
        self.0.lock().remove(section);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_from_a_backup_is_found_without_a_restart() {
        let [folder, backup] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let files = Files::new(folder.path().into());
        Files::new(backup.path().into()).add(b"section", &[vec![1; 64]]).unwrap();
        File::open(&folder).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!(files.files(b"section").unwrap().len(), 0);
        let saved = fs::read_dir(&backup).unwrap().next().unwrap().unwrap();
        fs::copy(saved.path(), folder.path().join(saved.file_name())).unwrap();
        assert_eq!([b"section", b"another"].map(|section| files.files(section).unwrap().len()), [1, 0]);
    }
}
