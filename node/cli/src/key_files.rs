//! Keeps the generated idempotency key of a command that spends in a file, until the command has printed a final outcome.
//!
//! If the command dies, the node may still pay. The same command again would generate another key, and pay twice. So it
//! looks for such a file first, and stops if it finds one. It never takes that key by itself, because a second payment that
//! the user intends would then vanish.
//!
//! The file is named `KEY.HASH`, with the hash of the node's id and of whom the command pays how much, as the user has typed
//! it. Inside are the hashes of the command's [other spellings](Spellings), and its process group. Version 0.9 leaves the
//! file empty, and reads only its name.
//!
//! A command that still runs holds a lock on its file. A person who starts an equal one at a terminal probably thinks that
//! the first has failed, so that one stops too. Scripts pay equal amounts in parallel on purpose, so they get only a warning.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, IsTerminal, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use bitcoin::hashes::{Hash, sha256};
use holdfast_ops::exit::Exit;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// The folder with these files, and the one that belongs to this run. All clones share that one.
#[derive(Clone, Debug, Default)]
pub struct KeyFiles {
    folder: Option<PathBuf>,
    /// This run's process group. The commands of one script or pipeline share it.
    group: Option<u32>,
    is_at_terminal: bool,
    own: Arc<OnceLock<OwnFile>>,
}

#[derive(Debug)]
struct OwnFile {
    path: PathBuf,
    _lock: File,
    /// Whether an earlier run has left it.
    is_resumed: bool,
}

/// Says whom a command pays how much. Two commands are equal if they share a spelling.
pub struct Spellings {
    typed: String,
    parsed: Vec<String>,
}

impl Spellings {
    /// `typed` names the file, so it must stay as version 0.9 has spelled it.
    pub fn new(typed: String) -> Self {
        Self { typed, parsed: Vec::new() }
    }

    /// Adds a spelling that does not depend on how the user has written the payee.
    pub fn or(mut self, parsed: impl IntoIterator<Item = String>) -> Self {
        self.parsed.extend(parsed);
        self
    }

    /// The first hash is the one in the file's name.
    fn hashes(&self, node_id: &str) -> Vec<String> {
        let hash = |command: &String| sha256::Hash::hash(format!("{node_id} {command}").as_bytes()).to_string();
        [&self.typed].into_iter().chain(&self.parsed).map(hash).collect()
    }
}

/// What a file contains.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Content {
    hashes: Vec<String>,
    group: Option<u32>,
}

/// The file of an equal command that has no outcome yet.
pub struct Unfinished {
    pub key: String,
    pub began: SystemTime,
    pub path: PathBuf,
    /// Whether that command still runs, or is suspended.
    pub is_running: bool,
    group: Option<u32>,
}

/// Whether a command with a new key may go on. Each list has all equal commands, the oldest first.
pub enum Begun {
    /// The key is stored. These commands run in parallel.
    Beside(Vec<Unfinished>),
    /// Nothing is stored, because one of these commands may pay the same.
    Stopped(Vec<Unfinished>),
}

impl KeyFiles {
    /// `state` is the user's folder for the state of programs, if they have one.
    pub fn below(state: Option<PathBuf>) -> Self {
        Self {
            folder: state.map(|state| state.join("holdfast").join("unfinished")),
            group: process_group(),
            is_at_terminal: io::stdin().is_terminal(),
            own: Arc::default(),
        }
    }

    /// Returns the folder, and creates it if it is missing.
    pub fn folder(&self) -> io::Result<&Path> {
        let folder =
            self.folder.as_deref().ok_or_else(|| io::Error::other("neither XDG_STATE_HOME nor HOME is set"))?;
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        Ok(folder)
    }

    /// Stores the key of this run, unless an equal command stops it.
    pub fn begin(&self, node_id: &str, command: &Spellings, key: &str) -> io::Result<Begun> {
        let (folder, hashes) = (self.folder()?, command.hashes(node_id));
        let equal = equal_commands(folder, &hashes)?;
        if equal.iter().any(|other| self.is_stopped_by(other)) {
            return Ok(Begun::Stopped(equal));
        }
        let path = folder.join(format!("{key}.{}", hashes[0]));
        // It gets its name only once it is locked, or a concurrent run would take it for an abandoned one.
        let draft = folder.join(key);
        let mut file = File::create_new(&draft)?;
        file.lock()?;
        file.write_all(&serde_json::to_vec(&Content { hashes, group: self.group })?)?;
        file.sync_all()?;
        fs::rename(draft, &path)?;
        self.own.get_or_init(|| OwnFile { path, _lock: file, is_resumed: false });
        File::open(folder)?.sync_all()?;
        Ok(Begun::Beside(equal))
    }

    fn is_stopped_by(&self, other: &Unfinished) -> bool {
        let is_same_job = other.group.is_some() && other.group == self.group;
        !other.is_running || self.is_at_terminal && !is_same_job
    }

    /// Whether an earlier run of any command has left a file with this key.
    pub fn has(&self, key: &str) -> bool {
        let is_its = |entry: fs::DirEntry| entry.path().file_stem().is_some_and(|stem| stem == key);
        self.folder.iter().flat_map(fs::read_dir).flatten().flatten().any(is_its)
    }

    /// Takes over the file that an equal command has left with this key, if there is one.
    pub fn resume(&self, node_id: &str, command: &Spellings, key: &str) {
        let equal = self.folder.iter().flat_map(|folder| equal_commands(folder, &command.hashes(node_id)));
        if let Some(Unfinished { path, .. }) = equal.flatten().find(|other| other.key == key)
            && let Ok(file) = File::open(&path)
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
            // Under a new key, the command would repeat the steps that are done.
            Err(failure) if failure.is_partial() => false,
            // Only a leader that has looked at the key can tell about an earlier run.
            Err(failure) if own.is_resumed => failure.is_verdict,
            // An answer that contradicts the pins has this exit code too, and no rule.
            Err(failure) => failure.exit != Exit::NoPermission || failure.rule().is_some(),
        };
        if is_final {
            // A file that stays only makes an equal command ask first.
            let _ = fs::remove_file(&own.path);
        }
    }
}

/// Returns the files that have one of these hashes, the oldest first.
fn equal_commands(folder: &Path, hashes: &[String]) -> io::Result<Vec<Unfinished>> {
    let mut equal = Vec::new();
    for entry in fs::read_dir(folder)? {
        match unfinished(entry?.path(), hashes) {
            // Its command has just ended.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => equal.extend(found?),
        }
    }
    equal.sort_by_key(|other| (other.began, other.key.clone()));
    Ok(equal)
}

fn unfinished(path: PathBuf, hashes: &[String]) -> io::Result<Option<Unfinished>> {
    let name = path.file_name().and_then(|name| name.to_str()?.rsplit_once('.'));
    let (Some((key, in_name)), true) = (name, path.is_file()) else { return Ok(None) };
    // A file that cannot be read still counts by its name, and must not keep us from looking at the others.
    let content: Content = fs::read(&path).ok().and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default();
    if !hashes.iter().any(|hash| hash == in_name || content.hashes.contains(hash)) {
        return Ok(None);
    }
    let file = File::open(&path)?;
    // The lock is shared, so that two runs which look at once both find it.
    let is_running = matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock));
    // By its name, because a command deletes its file before it gives up the lock.
    let began = fs::metadata(&path)?.modified()?;
    let key = key.to_owned();
    Ok(Some(Unfinished { key, began, path, is_running, group: content.group }))
}

/// Reads `/proc`, because rustix's `getpgrp` does not allow for the 0 of a group that began outside our container.
fn process_group() -> Option<u32> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // After the program's name come its state, its parent and its group.
    stat.rsplit_once(')')?.1.split_whitespace().nth(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "02aa";

    fn typed(command: &str) -> Spellings {
        Spellings::new(command.to_owned())
    }

    fn script(state: &Path) -> KeyFiles {
        KeyFiles { is_at_terminal: false, ..KeyFiles::below(Some(state.into())) }
    }

    /// Returns the keys of the equal commands: as an error if they stop this one.
    fn begin(run: &KeyFiles, command: &Spellings, key: &str) -> Result<String, String> {
        let keys = |equal: Vec<Unfinished>| Vec::from_iter(equal.into_iter().map(|it| it.key)).join(" ");
        match run.begin(NODE, command, key).unwrap() {
            Begun::Beside(equal) => Ok(keys(equal)),
            Begun::Stopped(equal) => Err(keys(equal)),
        }
    }

    /// Leaves a file as version 0.9 does.
    fn empty_file(run: &KeyFiles, command: &str, key: &str) -> File {
        let hash = sha256::Hash::hash(format!("{NODE} {command}").as_bytes());
        File::create(run.folder().unwrap().join(format!("{key}.{hash}"))).unwrap()
    }

    #[test]
    fn abandoned_commands_stop_an_equal_one_which_names_them_all() {
        let state = tempfile::tempdir().unwrap();
        let [first, second, finished] = [(); 3].map(|()| script(state.path()));
        let rent = typed("rent");
        assert_eq!(begin(&first, &rent, "a"), Ok(String::new()));
        assert_eq!(begin(&second, &rent, "b"), Ok("a".into()));
        assert_eq!(begin(&finished, &rent, "c"), Ok("a b".into()));
        finished.end(Ok(Exit::Ok));
        drop((first, second));
        assert_eq!(begin(&script(state.path()), &rent, "d"), Err("a b".into()));
        assert_eq!(begin(&script(state.path()), &typed("tea"), "e"), Ok(String::new()));
        assert!(matches!(script(state.path()).begin("03bb", &rent, "f"), Ok(Begun::Beside(_))), "another node");
        assert!(KeyFiles::below(None).begin(NODE, &rent, "g").is_err());
    }

    #[test]
    fn a_running_command_stops_only_another_job_at_a_terminal() {
        assert!(process_group().is_some());
        for (is_at_terminal, group, stops) in [(true, 2, true), (true, 1, false), (false, 2, false)] {
            let state = tempfile::tempdir().unwrap();
            let holder = KeyFiles { group: Some(1), ..script(state.path()) };
            begin(&holder, &typed("rent"), "a").unwrap();
            let run = KeyFiles { group: Some(group), is_at_terminal, ..script(state.path()) };
            let expected = if stops { Err("a".into()) } else { Ok("a".into()) };
            assert_eq!(begin(&run, &typed("rent"), "b"), expected, "terminal: {is_at_terminal}, group {group}");
        }
    }

    #[test]
    fn another_spelling_is_stopped_and_can_finish_the_command() {
        let state = tempfile::tempdir().unwrap();
        let spelled = |text: &str| typed(text).or([text.to_lowercase()]);
        begin(&script(state.path()), &spelled("RENT"), "a").unwrap();
        let run = script(state.path());
        assert_eq!(begin(&run, &spelled("Rent"), "b"), Err("a".into()));
        run.resume(NODE, &spelled("Rent"), "a");
        run.end(Ok(Exit::Ok));
        assert!(!run.has("a"));
    }

    #[test]
    fn files_are_shared_with_version_0_9() {
        let state = tempfile::tempdir().unwrap();
        let run = KeyFiles { is_at_terminal: true, ..script(state.path()) };
        empty_file(&run, "rent", "a");
        assert_eq!(begin(&run, &typed("RENT").or(["rent".into()]), "b"), Err("a".into()));
        let held = empty_file(&run, "tea", "c");
        held.lock().unwrap();
        assert_eq!(begin(&run, &typed("tea"), "d"), Err("c".into()));
        begin(&run, &typed("MILK").or(["milk".into()]), "e").unwrap();
        let name = format!("e.{}", sha256::Hash::hash(b"02aa MILK"));
        assert!(run.folder().unwrap().join(name).exists());
    }

    #[test]
    fn a_file_stays_until_the_outcome_of_its_first_run_is_known() {
        let failure = |exit| Failure::new(exit, "");
        let of_node = |error| Failure::of_call(&holdfast_proto::node::status(error), "replica:1");
        let refused = |rule: &str| of_node(holdfast_proto::error::Error::refused(rule, ""));
        let after =
            |steps: u32| failure(Exit::PaymentFailed).fact("progress", serde_json::json!({ "step_count": steps }));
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
            (Err(after(0)), [false, true]),
            (Err(after(1)), [true, true]),
        ] {
            let state = tempfile::tempdir().unwrap();
            let [first, second] = [(); 2].map(|()| script(state.path()));
            begin(&first, &typed("rent"), "a").unwrap();
            empty_file(&first, "rent", "b");
            second.resume(NODE, &typed("rent"), "b");
            for run in [&first, &second] {
                run.end(outcome.as_ref().copied());
            }
            assert_eq!([first.has("a"), second.has("b")], stays, "{outcome:?}");
        }
    }
}
