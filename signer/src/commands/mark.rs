//! `<data_dir>/guard.mark`: the guard's newest commit when the signer last ran.
//!
//! If somebody replaces the guard with an old copy, the next start notices it. The mark may be a second old, and a lost
//! one does no harm: the replicas have marks too.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use holdfast_proto::durable;
use holdfast_signer::service::SignerCore;
use parking_lot::Mutex;
use tokio::{task, time};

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
    /// Writes the mark of `core` about once a second while it changes. Call it on a tokio runtime.
    pub fn keep(data_dir: &Path, core: &Arc<SignerCore>) -> Arc<Self> {
        let file = Arc::new(Self { path: path(data_dir), written: Mutex::default() });
        tokio::spawn(Arc::clone(&file).follow(Arc::clone(core)));
        file
    }

    async fn follow(self: Arc<Self>, core: Arc<SignerCore>) {
        let mut commits = core.commits();
        let mut failed = false;
        loop {
            commits.mark_unchanged();
            let (file, core) = (Arc::clone(&self), Arc::clone(&core));
            let result = task::spawn_blocking(move || file.write(&core)).await;
            let result = result.unwrap_or_else(|panic| Err(io::Error::other(panic)));
            if let Err(error) = &result
                && !failed
            {
                tracing::warn!(%error, file = %self.path.display(), "cannot write the guard's mark");
            }
            failed = result.is_err();
            time::sleep(EVERY).await;
            if !failed && commits.changed().await.is_err() {
                return;
            }
        }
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
