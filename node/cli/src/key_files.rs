//! Keeps the generated idempotency key of a command that spends in a file, until the command has printed a final outcome.
//!
//! If the command dies, the node may still pay. The same command again would generate another key, and pay twice. So it
//! looks for such a file first, and stops if it finds one. It never takes that key by itself, because a second payment that
//! the user intends would then vanish.
//!
//! The file is named `KEY.HASH`, with the hash of the node's id and of whom the command pays how much. A command that still
//! runs holds a lock on it, and stops no other.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use bitcoin::hashes::{Hash, sha256};
use holdfast_ops::exit::Exit;

use crate::failure::Failure;

/// The folder with these files, and the one that belongs to this run. All clones share that one.
#[derive(Clone, Debug, Default)]
pub struct KeyFiles {
    folder: Option<PathBuf>,
    own: Arc<OnceLock<OwnFile>>,
}

#[derive(Debug)]
struct OwnFile {
    path: PathBuf,
    _lock: File,
    /// Whether an earlier run has left it.
    is_resumed: bool,
}

/// The file of an equal command that has died, or has ended without an outcome.
pub struct Unfinished {
    pub key: String,
    pub began: SystemTime,
    pub path: PathBuf,
}

impl KeyFiles {
    /// `state` is the user's folder for the state of programs, if they have one.
    pub fn below(state: Option<PathBuf>) -> Self {
        Self { folder: state.map(|state| state.join("holdfast").join("unfinished")), own: Arc::default() }
    }

    /// Returns the folder, and creates it if it is missing.
    pub fn folder(&self) -> io::Result<&Path> {
        let folder =
            self.folder.as_deref().ok_or_else(|| io::Error::other("neither XDG_STATE_HOME nor HOME is set"))?;
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        Ok(folder)
    }

    /// Stores the key of this run, unless an equal command is unfinished.
    pub fn begin(&self, command: &str, key: &str) -> io::Result<Option<Unfinished>> {
        let folder = self.folder()?;
        let ending = ending(command);
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            if let Some(key) = entry.file_name().to_str().and_then(|name| name.strip_suffix(&ending))
                && let Some(began) = abandoned_at(&entry.path())?
            {
                return Ok(Some(Unfinished { key: key.to_owned(), began, path: entry.path() }));
            }
        }
        // It gets its name only once it is locked, or a concurrent run would take it for an abandoned one.
        let draft = folder.join(key);
        let file = File::create_new(&draft)?;
        file.lock()?;
        let path = folder.join(format!("{key}{ending}"));
        fs::rename(draft, &path)?;
        self.own.get_or_init(|| OwnFile { path, _lock: file, is_resumed: false });
        File::open(folder)?.sync_all()?;
        Ok(None)
    }

    /// Whether an earlier run of any command has left a file with this key.
    pub fn has(&self, key: &str) -> bool {
        let is_its = |entry: fs::DirEntry| entry.path().file_stem().is_some_and(|stem| stem == key);
        self.folder.iter().flat_map(fs::read_dir).flatten().flatten().any(is_its)
    }

    /// Takes over the file that an equal command has left with this key, if there is one.
    pub fn resume(&self, command: &str, key: &str) {
        let Some(path) = self.folder.as_ref().map(|folder| folder.join(format!("{key}{}", ending(command)))) else {
            return;
        };
        if let Ok(file) = File::open(&path)
            && file.try_lock().is_ok()
        {
            self.own.get_or_init(|| OwnFile { path, _lock: file, is_resumed: true });
        }
    }

    /// Whether this run finishes an equal command.
    pub fn is_resumed(&self) -> bool {
        self.own.get().is_some_and(|own| own.is_resumed)
    }

    /// Deletes this run's file if the outcome is final. Call it after you have printed that.
    pub fn end(&self, outcome: Result<Exit, &Failure>) {
        let Some(own) = self.own.get() else { return };
        let is_final = match outcome {
            Ok(exit) => matches!(exit, Exit::Ok | Exit::PaymentFailed),
            Err(failure) if matches!(failure.exit, Exit::TryAgain | Exit::Software) => false,
            // Only a leader that has looked at the key can tell about an earlier run.
            Err(failure) if own.is_resumed => failure.is_verdict(),
            // An answer that contradicts the pins has this exit code too, and no rule.
            Err(failure) => failure.exit != Exit::NoPermission || failure.rule().is_some(),
        };
        if is_final {
            // A file that stays only makes an equal command ask first.
            let _ = fs::remove_file(&own.path);
        }
    }
}

fn ending(command: &str) -> String {
    format!(".{}", sha256::Hash::hash(command.as_bytes()))
}

/// Returns when the file was made, unless a run holds it or has just deleted it.
fn abandoned_at(path: &Path) -> io::Result<Option<SystemTime>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    // The lock is shared, so that two runs which look at once both find it.
    match file.try_lock_shared() {
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        _ if !path.exists() => Ok(None),
        _ => file.metadata()?.modified().map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_equal_command_that_no_longer_runs_stops_a_new_one() {
        let state = tempfile::tempdir().unwrap();
        let run = || KeyFiles::below(Some(state.path().into()));
        let earlier = |run: &KeyFiles, command, key| run.begin(command, key).unwrap().map(|it| it.key);
        let [first, concurrent, other] = [run(), run(), run()];
        assert_eq!(earlier(&first, "rent", "a"), None);
        assert_eq!(earlier(&concurrent, "rent", "b"), None);
        concurrent.end(Ok(Exit::Ok));
        drop(first);
        assert_eq!(earlier(&run(), "rent", "c").as_deref(), Some("a"));
        assert_eq!(earlier(&other, "tea", "d"), None);
        assert!(KeyFiles::below(None).begin("rent", "e").is_err());
    }

    #[test]
    fn a_file_stays_until_the_outcome_of_its_first_run_is_known() {
        let failure = |exit| Failure::new(exit, "");
        let of_node = |error| Failure::of_call(&holdfast_proto::node::status(error), "replica:1");
        let refused = |rule| of_node(holdfast_proto::error::Error::refused(rule, ""));
        // Whether the file stays after a first run, and after one that resumes it.
        for (outcome, stays) in [
            (Ok(Exit::Ok), [false, false]),
            (Ok(Exit::PaymentFailed), [false, false]),
            (Ok(Exit::TryAgain), [true, true]),
            (Ok(Exit::Io), [true, true]),
            (Err(failure(Exit::TryAgain)), [true, true]),
            (Err(failure(Exit::NoPermission)), [true, true]),
            (Err(failure(Exit::Unavailable)), [false, true]),
            (Err(refused("identity")), [false, true]),
            (Err(refused("order")), [false, false]),
        ] {
            let state = tempfile::tempdir().unwrap();
            let [first, second] = [(); 2].map(|()| KeyFiles::below(Some(state.path().into())));
            assert!(first.begin("rent", "a").unwrap().is_none());
            File::create(first.folder.as_ref().unwrap().join(format!("b{}", ending("rent")))).unwrap();
            second.resume("rent", "b");
            for run in [&first, &second] {
                run.end(outcome.as_ref().copied());
            }
            assert_eq!([first.has("a"), second.has("b")], stays, "{outcome:?}");
        }
    }
}
