//! `<data_dir>/guard.mark`: the guard's newest commit when the signer last ran.
//!
//! If somebody replaces the guard with an old copy, the next start notices it. The mark may be a second old, and a lost
//! one does no harm: the replicas have marks too.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use holdfast_proto::durable;
use holdfast_signer::service::SignerCore;
use parking_lot::Mutex;

use super::failure::{Exit, Failure};

/// Each write costs one flush of the disk, so this is not done after each commit.
const EVERY: Duration = Duration::from_secs(1);

/// The mark of the last run, or nothing.
pub fn read(data_dir: &Path) -> Result<Vec<u8>, Failure> {
    let path = path(data_dir);
    match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(vec![]),
        read => read.map_err(|error| Failure::new(Exit::NoInput, format!("{}: {error}", path.display()))),
    }
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("guard.mark")
}

pub struct MarkFile {
    path: PathBuf,
    written: Mutex<Vec<u8>>,
}

impl MarkFile {
    /// Writes the mark of `core` about once a second while it changes.
    pub fn keep(data_dir: &Path, core: &Arc<SignerCore>) -> io::Result<Arc<Self>> {
        let file = Arc::new(Self { path: path(data_dir), written: Mutex::default() });
        let (keeper, core) = (Arc::clone(&file), Arc::downgrade(core));
        thread::Builder::new().name("guard-mark".into()).spawn(move || {
            let mut failed = false;
            while let Some(core) = core.upgrade() {
                let result = keeper.write(&core);
                drop(core);
                if let Err(error) = &result
                    && !failed
                {
                    tracing::warn!(%error, file = %keeper.path.display(), "cannot write the guard's mark");
                }
                failed = result.is_err();
                thread::sleep(EVERY);
            }
        })?;
        Ok(file)
    }

    /// Writes the newest mark, unless the file has it.
    pub fn write(&self, core: &SignerCore) -> io::Result<()> {
        let mut written = self.written.lock();
        let mark = match core.mark().map_err(io::Error::other)? {
            Some(mark) if mark != *written => mark,
            _ => return Ok(()),
        };
        durable::replace_via(&self.path.with_extension("mark.new"), &self.path, &mark, 0o666)?;
        *written = mark;
        Ok(())
    }
}
