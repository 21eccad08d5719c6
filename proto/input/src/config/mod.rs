//! Loads a program's configuration: a TOML file, and environment variables that override it.
//!
//! `document` puts the two together, and turns errors into messages that name the key and its source.

mod document;
mod fingerprints;
#[cfg(test)]
mod tests;

use std::{
    env, fmt, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, de::DeserializeOwned};

pub use self::{
    document::Document,
    fingerprints::{Fingerprints, documented_as_same},
};
use crate::file;

/// The configuration of one program.
pub trait Config: DeserializeOwned {
    /// `<PREFIX>__TABLE__KEY` overrides a key.
    const PREFIX: &str;
    /// This file may be missing if there are variables.
    const DEFAULT_FILE: &str;
    /// Files of an earlier release may still have these keys, which must not stop the program.
    const REMOVED: &[RemovedSwitch] = &[];

    /// Takes a line for the log about each key of [`Self::REMOVED`] whose value the program does not follow.
    fn note_ignored(&mut self, _lines: Vec<String>) {}

    /// The paths that start at the file's directory if they are relative.
    fn paths_mut(&mut self) -> Vec<&mut PathBuf>;

    /// Refuses keys that contradict each other.
    fn check(&self, _document: &Document<'_>) -> Result<(), String> {
        Ok(())
    }

    /// What an environment variable sets, if it is meant for this program.
    fn variable(name: &str, value: &str) -> Option<Variable> {
        Variable::with_prefix(Self::PREFIX, name, value)
    }
}

/// A key that used to choose between two behaviours.
#[derive(Clone, Copy, Debug)]
pub struct RemovedSwitch {
    pub table: &'static str,
    pub key: &'static str,
    /// The value of the behaviour that is left.
    pub always: bool,
}

/// An environment variable that sets a key.
#[derive(Clone, Debug)]
pub struct Variable {
    pub name: String,
    /// The tables, and then the key.
    pub key: Vec<String>,
    pub value: String,
}

impl Variable {
    /// Two underscores separate the parts, because keys contain single ones, and because Kubernetes sets variables such as
    /// `HOLDFAST_SIGNER_PORT` for each service.
    pub fn with_prefix(prefix: &str, name: &str, value: &str) -> Option<Self> {
        let key = name.strip_prefix(prefix)?.strip_prefix("__")?.split("__").map(str::to_lowercase).collect();
        Some(Self { name: name.to_owned(), key, value: value.trim().to_owned() })
    }
}

/// `[tls]`: a program's certificate, its key, and the authority.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub ca: PathBuf,
}

impl TlsConfig {
    pub fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        vec![&mut self.certificate, &mut self.key, &mut self.ca]
    }
}

#[derive(Debug)]
pub enum ConfigError {
    Read { path: PathBuf, error: io::Error },
    Parse { path: PathBuf, why: String },
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { path, error } => write!(f, "configuration {}: {error}", path.display()),
            Self::Parse { path, why } => write!(f, "configuration {}: {why}", path.display()),
        }
    }
}

impl std::error::Error for ConfigError {}

/// Reads a file, and lets this process' environment override it.
pub fn load<T: Config>(path: &Path) -> Result<T, ConfigError> {
    load_with(path, &variables::<T>())
}

/// Reads a file, and lets these variables override it.
pub fn load_with<T: Config>(path: &Path, variables: &[Variable]) -> Result<T, ConfigError> {
    let may_be_missing = path == Path::new(T::DEFAULT_FILE) && !variables.is_empty();
    let text = match file::text(path, file::CONFIGURATION) {
        Ok(text) => text,
        Err(error) if may_be_missing && error.kind() == io::ErrorKind::NotFound => Default::default(),
        Err(error) => return Err(ConfigError::Read { path: path.to_owned(), error }),
    };
    parse(&text, path.parent().unwrap_or(Path::new("")), variables)
        .map_err(|why| ConfigError::Parse { path: path.to_owned(), why })
}

/// The files that [`load`] reads, even if it fails: `path`, and those that hold a database's URL.
pub fn sources<T: Config>(path: &Path) -> Vec<PathBuf> {
    let text = file::text(path, file::CONFIGURATION).unwrap_or_default();
    let variables = variables::<T>();
    let mut files = vec![path.to_owned()];
    if let Ok(mut document) = Document::new(&text, &variables) {
        files.extend(document.url_files());
    }
    files
}

/// The variables of this process that are meant for the program. A table comes before its keys.
pub fn variables<T: Config>() -> Vec<Variable> {
    let all = env::vars_os().filter_map(|(name, value)| T::variable(&name.to_string_lossy(), &value.to_string_lossy()));
    let mut all: Vec<_> = all.collect();
    // Of two spellings of a key, the one with two underscores comes last, and wins.
    all.sort_by(|a, b| (&a.key, &a.name).cmp(&(&b.key, &b.name)));
    all
}

/// Parses the `text` of a file in `directory`, and lets `variables` override it.
// The attribute lets a program share its library's copy of the parser.
#[inline(never)]
pub fn parse<T: Config>(text: &str, directory: &Path, variables: &[Variable]) -> Result<T, String> {
    let mut document = Document::new(text, variables)?;
    let mut ignored = Vec::new();
    for &RemovedSwitch { table, key, always } in T::REMOVED {
        if document.remove_switch(table, key).is_some_and(|value| value != Some(always)) {
            ignored.push(format!("ignoring {table}.{key}: the setting was removed, and is always {always}"));
        }
    }
    let checked = document.read().and_then(|config: T| config.check(&document).map(|()| config));
    let mut config = checked.map_err(|why| {
        // Keys that contradict each other have no single source.
        let names: Vec<_> = variables.iter().map(|variable| variable.name.as_str()).collect();
        match names.is_empty() || names.iter().any(|name| why.starts_with(name)) {
            true => why,
            false => format!("{why} (the environment also sets {})", names.join(", ")),
        }
    })?;
    config.note_ignored(ignored);
    config.paths_mut().into_iter().for_each(|path| *path = directory.join(&*path));
    Ok(config)
}
